"""Provides `connect` and the `Client` that it returns."""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from datetime import datetime
from typing import TYPE_CHECKING, Any, Literal, Self, Unpack, overload

from raftmq.client.admin.access_rules import Users
from raftmq.client.admin.cluster import Backups, Cluster
from raftmq.client.admin.connections import Connections
from raftmq.client.admin.groups import Groups
from raftmq.client.admin.monitoring import Monitoring
from raftmq.client.admin.plans import Plans
from raftmq.client.admin.policies import Policies
from raftmq.client.admin.queues import Queues
from raftmq.client.admin.topics import Admin
from raftmq.client.admin.transactions import Transactions
from raftmq.client.callbacks import is_async
from raftmq.client.completion.failures import close_at_end_of_block, is_interruption
from raftmq.client.completion.open_objects import OpenObjects
from raftmq.client.consuming.consumer import Consumer, Start, Until, check_place, list_offsets
from raftmq.client.consuming.fetcher import FetchSettings
from raftmq.client.consuming.group_consumer import GroupConsumer
from raftmq.client.consuming.group_options import GroupOptions, group_consumer
from raftmq.client.consuming.table import Table, TableOptions
from raftmq.client.consuming.traced import TracedConsumer
from raftmq.client.handling import service
from raftmq.client.handling.functions import Hook
from raftmq.client.handling.jobs import Job
from raftmq.client.handling.stopping import RunUntil, stop_on_signals
from raftmq.client.net.connection import AddressMap, ConnectionPool, parse_addresses
from raftmq.client.net.health import is_any_node_ready
from raftmq.client.net.login import Secret, create_session
from raftmq.client.net.protobuf_conversion import in_range
from raftmq.client.net.router import MetadataCache, Router
from raftmq.client.producing.accumulator import ProducerSettings
from raftmq.client.producing.producer import Producer
from raftmq.client.producing.record_encoding import check_acks
from raftmq.client.producing.traced import TracedProducer
from raftmq.client.publishing.publisher import PublishingClient
from raftmq.client.queues.key_ordering import KEY_RUN_MAX
from raftmq.client.queues.message import LEASE_MS_MAX, LEASE_MS_MIN
from raftmq.client.queues.receive_calls import WorkerSettings
from raftmq.client.queues.traced import TracedWorker
from raftmq.client.queues.worker import QueueWorker
from raftmq.client.retry import RetryPolicy, may_retry_read
from raftmq.client.times import Duration, to_ms
from raftmq.client.tracing import is_tracing
from raftmq.client.transactions.known_ids import KnownIds
from raftmq.client.transactions.manager import (
    TIMEOUT_MS_MAX,
    TIMEOUT_MS_MIN,
    TransactionSettings,
)
from raftmq.client.transactions.transaction import Transaction
from raftmq.client.types import Acks, Compression, Isolation, PartitionOffsets, Value
from raftmq.client.values import UNTYPED, codec_for
from raftmq.common.tls import Tls
from raftmq.errors import InvalidArgument, NotReady, RaftmqError, TlsFailed, Unavailable, WrongPort

if TYPE_CHECKING:
    from typing_extensions import TypeForm

    from raftmq.common.tls.client import Credentials

DEFAULT_IN_FLIGHT = 8
MAX_IN_FLIGHT = 64
"""The broker remembers this many batches per producer, and could not return the offset of an older duplicate."""
_CLIENT_ID = re.compile(r"[!-~]{0,128}")


def connect(
    addresses: str | Sequence[str] | None = None,
    *,
    lazy: bool = False,
    connect_timeout_ms: Duration = 10_000,
    retry: RetryPolicy | None = None,
    address_map: AddressMap | None = None,
    client_id: str = "",
    tls: str | os.PathLike[str] | Tls | None = None,
    user: str | None = None,
    password: Secret | None = None,
    token: Secret | None = None,
) -> Client:
    """Create a client for the cluster at `addresses`, given as "host:port,host:port" or as a list.

    Without `addresses`, they come from the environment variable ``RAFTMQ_BOOTSTRAP``, and `tls` from ``RAFTMQ_TLS``.

    Entering the client with ``async with`` fetches the cluster's node list from any of the addresses. Later requests go
    to those nodes, so one address is enough if it responds at that time.

    - lazy: connect on first use instead, so that the program can start while the cluster is down. Producers then open
      too, and hold their records until a node answers. Without `addresses`, the first use also reads the environment,
      and raises its errors.
    - connect_timeout_ms: how long entering may take before the last error is raised.
    - retry: the back-off between attempts, and an optional function to call before each wait.
    - address_map: a function from the host and port that a node advertises to the host and port to dial instead. It is
      not applied to `addresses`.
    - client_id: the id whose quota applies (see `Admin.set_quota`), 1 to 128 printable characters. With "", the quota
      of the client's IP address applies.
    - tls: the file that ``raftmq certs client`` writes, or a `Tls` with separate files. The files are reread for new
      connections. None means plain text.
    - user, password: the credentials. The client logs in once for all nodes, and the password never leaves this
      process. If `password` is a function, it is called for each login, so the password can change at run time.
    - token: an external token that the cluster accepts, instead of a user and password. If it is a function, it is
      called again whenever a node rejects the token.

    With `tls` and no credentials, they are taken from the environment: ``RAFTMQ_USER`` with ``RAFTMQ_PASSWORD_FILE``,
    or ``RAFTMQ_TOKEN_FILE``, or ``RAFTMQ_TOKEN``. These files are reread for each login. If none is set, the client
    authenticates with its certificate.

    Raises InvalidArgument, naming the parameter.
    """
    if not _CLIENT_ID.fullmatch(client_id):
        raise InvalidArgument("must have 1 to 128 printable characters, without spaces", field="client_id")
    if address_map is not None and is_async(address_map):
        raise InvalidArgument("must be a regular function, not a coroutine function", field="address_map")
    pool = ConnectionPool(address_map)

    def configure() -> str:
        """Give the pool its credentials, and return the addresses."""
        if addresses is None:
            found, files = _addresses_from_environment(), tls or os.environ.get("RAFTMQ_TLS") or None
        else:
            found, files = addresses if isinstance(addresses, str) else _join_addresses(addresses), tls
        credentials = None if files is None else _load_tls_credentials(files)
        pool.use_credentials(create_session(client_id, user, password, token, credentials), credentials)
        return found

    open_objects = OpenObjects(outlives_loop=True)
    return Client(
        configure if lazy and addresses is None else configure(),
        connect_timeout_ms=to_ms(connect_timeout_ms),
        retry=retry,
        address_map=address_map,
        pool=pool,
        open_objects=open_objects,
        lazy=lazy,
    )


class Client(PublishingClient):
    """A connection to a cluster. Create it with `connect`, and use it in an ``async with`` block on one event loop."""

    def __init__(
        self,
        addresses: str | Callable[[], str],
        *,
        connect_timeout_ms: int,
        retry: RetryPolicy | None,
        address_map: AddressMap | None,
        pool: ConnectionPool | None = None,
        open_objects: OpenObjects | None = None,
        lazy: bool = False,
    ) -> None:
        self._addresses = addresses
        self._connect_timeout_ms = connect_timeout_ms
        self._retry_policy = retry or RetryPolicy()
        self._pool = pool or ConnectionPool(address_map)
        self._metadata = MetadataCache(
            self._pool, (lambda: parse_addresses(addresses())) if callable(addresses) else parse_addresses(addresses)
        )
        self._metadata.is_lazy = lazy
        super().__init__(Router(self._metadata, self._retry_policy))
        self._open_objects = open_objects or OpenObjects()
        self._transactional_ids = KnownIds(self._router)
        self.admin = Admin(self._router)
        """Manages topics, quotas and ACLs."""
        self.cluster = Cluster(self._router)
        """Manages nodes and replicas."""
        self.groups = Groups(self._router)
        """Manages consumer groups and their offsets."""
        self.queues = Queues(self._router)
        """Manages queue groups and dead letters. Use `queue` to create a worker."""
        self.transactions = Transactions(self._router)
        """Lists, describes and aborts transactions. Use `transaction` to run one."""
        self.users = Users(self._router)
        """Manages users, passwords and access keys."""
        self.connections = Connections(self._router)
        """Lists and closes the client connections of all protocols."""
        self.monitoring = Monitoring(self._router)
        """Diagnoses problems, and traces and searches records."""
        self.plans = Plans(self._router)
        """Previews changes as plans, and applies them by id."""
        self.policies = Policies(self._router)
        """Manages policies, which configure queues and exchanges by name."""
        self.backups = Backups(self._router)
        """Reads logs and snapshots for ``raftmq backup``."""

    @property
    def cluster_id(self) -> str:
        """The id of the cluster that this client is connected to."""
        return self._metadata.image.cluster_id

    async def ping(self, *, timeout_ms: Duration = 1_000) -> bool:
        """Return whether a node answers in time, accepts this client and says that it is ready, as ``/readyz`` does.

        This is for health checks. If the result is False, the reason is logged.
        """
        timeout_ms = to_ms(timeout_ms)
        in_range(1, 2**31 - 1, timeout_ms=timeout_ms)
        return await is_any_node_ready(self._metadata, timeout_ms)

    async def list_offsets(
        self,
        topic: str,
        partitions: Sequence[int] | None = None,
        *,
        appended_at: datetime | None = None,
        timeout_ms: Duration = 15_000,
    ) -> tuple[PartitionOffsets, ...]:
        """Return the offset bounds of a topic's partitions, sorted by number. None selects all partitions.

        Each high watermark covers every record acknowledged before the call. With `appended_at`, which needs a time
        zone, the result also has the first offset appended at or after that time.

        Raises UnknownTopic, UnknownPartition and InvalidArgument.
        """
        description = await self._metadata.topic(topic)
        wanted = [p.partition for p in description.partitions] if partitions is None else sorted(set(partitions))
        bounds = await list_offsets(self._router, topic, wanted, appended_at=appended_at, timeout_ms=to_ms(timeout_ms))
        return tuple(bounds[partition] for partition in wanted)

    def producer[V = Value](
        self,
        topic: str,
        *,
        value: TypeForm[V] = UNTYPED,
        acks: Acks = Acks.ALL,
        idempotent: bool | None = None,
        compression: Literal["none", "zstd", "lz4"] = "none",
        linger_ms: float | Duration = 5,
        max_batch_bytes: int = 256 * 1024,
        max_batch_records: int = 10_000,
        max_in_flight: int | None = None,
        buffer_bytes: int = 64 * 1024 * 1024,
        delivery_timeout_ms: Duration = 120_000,
        request_timeout_ms: Duration = 5_000,
        stream: bool | None = None,
        wait_if_full: bool = True,
    ) -> Producer[V]:
        """Create a producer for one topic. See `Producer`.

        - value: the type of the values, such as a dataclass, a pydantic model, a protobuf message or ``list[int]``. A
          value that would not arrive unchanged as that type is rejected. Bytes count as encoded already.
        - acks: when the leader acknowledges a batch.
        - idempotent: ensures that retries never store duplicates. It defaults to True with ALL and QUORUM, and is not
          available with LEADER and NONE. If False, a batch that may have been applied is not retried, and its error is
          raised.
        - compression: "zstd" (smaller), "lz4" (faster) or "none". The sizes below are before compression.
        - linger_ms: how long a partial batch waits for more records while other batches are in flight.
        - max_batch_bytes, max_batch_records: the size of a full batch. The topic's own byte limit also applies.
        - max_in_flight: the number of batches in flight per partition, 1 to 64. It defaults to 8, or to 1 without
          idempotence, where a retry could reorder batches.
        - buffer_bytes: the total size of records that may be waiting for acknowledgement.
        - delivery_timeout_ms: the time from `Producer.send` until an unacknowledged record fails permanently. While
          batches expire in flight, those behind them can fail up to a tenth earlier, so that later ones get through.
        - request_timeout_ms: the time for one attempt, after which another node is tried. A large batch on a slow
          connection gets as much extra time as it needs while the node is reachable.
        - stream: send batches over one ProduceStream per node instead of one call each, which is cheaper for both
          sides. All producers of a client share the streams, with at most 128 batches or 16 MiB in flight on each. An
          unresponsive partition leaves at least half of that to the others. By default, an idempotent producer uses
          the stream except for a partition's first batch and for retries, and any other producer uses calls.
        - wait_if_full: with False, a record that a backlog limit rejects fails at once with QueueFull, instead of being
          retried until there is room. Other errors, such as those of a failover, are still retried.

        Raises InvalidArgument, naming the parameter.
        """
        check_acks(acks)
        linger_ms = to_ms(linger_ms)
        delivery_timeout_ms = to_ms(delivery_timeout_ms)
        request_timeout_ms = to_ms(request_timeout_ms)
        if idempotent is None:
            idempotent = acks in (Acks.ALL, Acks.QUORUM)
        if max_in_flight is None:
            max_in_flight = DEFAULT_IN_FLIGHT if idempotent else 1
        if idempotent and acks in (Acks.LEADER, Acks.NONE):
            raise InvalidArgument(f"an idempotent producer needs acks QUORUM or ALL, not {acks.name}", field="acks")
        in_range(1, MAX_IN_FLIGHT, max_in_flight=max_in_flight)
        in_range(1, 2**31 - 1, max_batch_bytes=max_batch_bytes, max_batch_records=max_batch_records)
        in_range(1, 2**31 - 1, buffer_bytes=buffer_bytes)
        in_range(1, 2**31 - 1, delivery_timeout_ms=delivery_timeout_ms, request_timeout_ms=request_timeout_ms)
        in_range(0, 60_000, linger_ms=linger_ms)
        settings = ProducerSettings(
            acks=acks,
            linger_ms=linger_ms,
            max_batch_bytes=max_batch_bytes,
            max_batch_records=max_batch_records,
            max_in_flight=max_in_flight,
            delivery_timeout_ms=delivery_timeout_ms,
            request_timeout_ms=request_timeout_ms,
            idempotent=idempotent,
            compression=to_compression(compression),
            stream=stream,
            wait_if_full=wait_if_full,
            opens_without_cluster=self._metadata.is_lazy,
        )
        kind: type[Producer[V]] = TracedProducer if is_tracing() else Producer
        return kind(
            topic,
            self._router,
            settings,
            buffer_bytes=buffer_bytes,
            open_objects=self._open_objects,
            codec=codec_for(value),
        )

    @overload
    def consumer[V = bytes | None](
        self,
        topic: str,
        *,
        value: TypeForm[V] = UNTYPED,
        start: Start | None = None,
        partitions: Sequence[int] | None = None,
        until: Until | None = None,
        on_trimmed: Literal["error", "earliest"] = "error",
        isolation: Isolation = Isolation.COMMITTED,
        max_bytes: int = 1024 * 1024,
        max_wait_ms: Duration = 30_000,
        prefetch_bytes: int = 4 * 1024 * 1024,
        unavailable_timeout_ms: Duration = 120_000,
        rack: str = "",
    ) -> Consumer[V]: ...

    @overload
    def consumer[V = bytes | None](
        self,
        topic: str | Sequence[str],
        *,
        group: str,
        value: TypeForm[V] = UNTYPED,
        **options: Unpack[GroupOptions],
    ) -> GroupConsumer[V]: ...

    def consumer(self, topic: Any, *, group: str | None = None, **options: Any) -> Any:
        """Create a standalone consumer (see `topic_consumer`) or, with `group`, a consumer group member (see
        `group_consumer`).
        """
        return self.topic_consumer(topic, **options) if group is None else self.group_consumer(topic, group, **options)

    def group_consumer[V = bytes | None](
        self,
        topics: str | Sequence[str],
        group: str,
        *,
        value: TypeForm[V] = UNTYPED,
        **options: Unpack[GroupOptions],
    ) -> GroupConsumer[V]:
        """Create a member of a consumer group, which shares the partitions of `topics` with the other members.

        See `GroupConsumer` for the guarantees and `GroupOptions` for the options. `value` is the same as for
        `topic_consumer`. Raises InvalidArgument, naming the parameter.
        """
        names = (topics,) if isinstance(topics, str) else tuple(topics)
        return group_consumer(self._router, self, self._open_objects, names, group, codec_for(value), **options)

    def topic_consumer[V = bytes | None](
        self,
        topic: str,
        *,
        value: TypeForm[V] = UNTYPED,
        start: Start | None = None,
        partitions: Sequence[int] | None = None,
        until: Until | None = None,
        on_trimmed: Literal["error", "earliest"] = "error",
        isolation: Isolation = Isolation.COMMITTED,
        max_bytes: int = 1024 * 1024,
        max_wait_ms: Duration = 30_000,
        prefetch_bytes: int = 4 * 1024 * 1024,
        unavailable_timeout_ms: Duration = 120_000,
        rack: str = "",
    ) -> Consumer[V]:
        """Create a standalone consumer for one topic. See `Consumer`.

        - value: the type to parse values as; see `producer`. If a record does not parse, reading its ``value`` raises
          InvalidValue.
        - start: "earliest", "latest", an offset for all partitions, an offset per partition, or a datetime with a time
          zone, which selects the first record appended at or after it. It is required, because any default would skip
          or repeat records.
        - partitions: the partitions to read. None reads all, including those added later, from their first record.
        - until: where iteration ends. "high_watermark" ends at the high watermarks as of entering the block. A datetime
          ends before the first record appended at or after it, and at those high watermarks at the latest. An offset,
          for all partitions or per partition, is exclusive. With None, iteration never ends.
        - on_trimmed: what happens if the next offset is below the log start offset. "error" raises OffsetOutOfRange,
          and "earliest" skips to the log start (`Consumer.trimmed` counts the skipped records).
        - max_bytes, max_wait_ms: the limits of one fetch, up to 8 MiB and 60 s. Fetches are smaller on a slow
          connection. New records end the wait immediately, and long waits are used only once a partition has been idle
          for a second.
        - prefetch_bytes: a soft limit on the data prefetched per partition.
        - unavailable_timeout_ms: how long a partition may be unavailable before its last error is raised.
        - rack: read from an in-sync replica in this rack if there is one, and otherwise from the leader. A replica
          never returns uncommitted records, but may lag by a heartbeat, or by an election timeout if it is cut off.

        Raises InvalidArgument, naming the parameter.
        """
        if start is None:
            raise InvalidArgument('start is required: "earliest", "latest", a time or an offset', field="start")
        check_place(start, ("earliest", "latest"), "start")
        if until is not None:
            check_place(until, ("high_watermark",), "until")
        settings = FetchSettings(
            max_bytes,
            to_ms(max_wait_ms),
            isolation,
            prefetch_bytes,
            to_ms(unavailable_timeout_ms),
            on_trimmed,
            rack,
            codec_for(value),
        )
        kind: type[Consumer[V]] = TracedConsumer if is_tracing() else Consumer
        return kind(topic, self._router, settings, partitions=partitions, start=start, until=until)

    @overload
    def table(self, topic: str, **options: Unpack[TableOptions]) -> Table[bytes, bytes]: ...

    @overload
    def table[K](
        self, topic: str, *, key: Callable[[bytes], K], **options: Unpack[TableOptions]
    ) -> Table[K, bytes]: ...

    @overload
    def table[V](
        self, topic: str, *, value: Callable[[bytes], V], **options: Unpack[TableOptions]
    ) -> Table[bytes, V]: ...

    @overload
    def table[K, V](
        self, topic: str, *, key: Callable[[bytes], K], value: Callable[[bytes], V], **options: Unpack[TableOptions]
    ) -> Table[K, V]: ...

    def table(
        self,
        topic: str,
        *,
        key: Callable[[bytes], Any] = bytes,
        value: Callable[[bytes], Any] = bytes,
        unavailable_timeout_ms: Duration = 120_000,
        rack: str = "",
    ) -> Any:
        """Create a mapping that stays up to date with the latest value of each key in a topic. See `Table`.

        Tables are meant for compacted topics, but work with any topic.

        - key, value: functions that decode the bytes, such as ``json.loads`` or ``float``. ``str`` decodes UTF-8.
        - unavailable_timeout_ms: how long a partition may be unavailable before opening the table, or
          `Table.caught_up`, raises its last error.
        - rack: the same as for `topic_consumer`.

        Raises InvalidArgument, naming the parameter.
        """
        settings = FetchSettings(unavailable_timeout_ms=to_ms(unavailable_timeout_ms), rack=rack)
        return Table(topic, self._router, settings, key, value)

    def queue[V = bytes | None](
        self,
        topic: str,
        group: str,
        *,
        value: TypeForm[V] = UNTYPED,
        worker: str = "",
        lease_ms: Duration | None = None,
        prefetch: int | None = None,
        max_bytes: int = 1024 * 1024,
        partitions: Sequence[int] | None = None,
        unavailable_timeout_ms: Duration = 120_000,
        key_run_max: int = 1,
        create_group: bool = True,
    ) -> QueueWorker[V]:
        """Create a consumer for a work queue (queue group), which is created with default settings if it is missing.
        See `QueueWorker`.

        - value: the type to parse values as; see `producer`. A message that does not parse becomes a dead letter at
          once, and the application does not get it.
        - worker: the name that operators see. By default, it is generated from the host name and process id.
        - lease_ms: the time limit for processing a message, 100 ms to 12 h. With None, leases are extended for as long
          as processing takes, and the messages of a dead worker are redelivered after the group's lease time.
        - prefetch: the number of messages that the worker fetches ahead and holds, 1 to 10,000. With None, it holds at
          most 2,000 or about 8 MiB, and prefetches only what the application will take soon.
        - max_bytes: a soft limit on the size of one response, up to 4 MiB.
        - partitions: the partitions to receive from. None selects all.
        - unavailable_timeout_ms: how long a partition may be unavailable before its last error is raised.
        - key_run_max: in a group ordered by key, how many messages with one key are leased at once, 1 to 1,000. The
          application still gets them one at a time, but `QueueWorker.run` processes them much faster.
        - create_group: with False, a missing group raises UnknownQueueGroup. A group that is deleted after it has
          delivered messages to this worker always does.

        Raises InvalidArgument, naming the parameter.
        """
        lease_ms = to_ms(lease_ms)
        unavailable_timeout_ms = to_ms(unavailable_timeout_ms)
        in_range(1, KEY_RUN_MAX, key_run_max=key_run_max)
        if prefetch is not None:
            in_range(1, 10_000, prefetch=prefetch)
        in_range(1, 4 * 1024 * 1024, max_bytes=max_bytes)
        in_range(1, 2**31 - 1, unavailable_timeout_ms=unavailable_timeout_ms)
        if lease_ms is not None:
            in_range(LEASE_MS_MIN, LEASE_MS_MAX, lease_ms=lease_ms)
        chosen = None if partitions is None else tuple(dict.fromkeys(partitions))
        settings = WorkerSettings(
            worker,
            lease_ms,
            prefetch,
            max_bytes,
            chosen,
            unavailable_timeout_ms,
            key_run_max,
            create_group,
            codec_for(value),
        )
        kind: type[QueueWorker[V]] = TracedWorker if is_tracing() else QueueWorker
        return kind(self._router, topic, group, settings, self._open_objects, self)

    def transaction(
        self,
        id: str | None = None,
        consumer: GroupConsumer[Any] | None = None,
        *,
        timeout_ms: Duration = 60_000,
        compression: Literal["none", "zstd", "lz4"] = "none",
    ) -> Transaction:
        """Create a transaction, which commits records, offsets and acknowledgements atomically. See `Transaction`.

        - id: the transactional id, 1 to 249 characters, which identifies this process and its successor after a crash.
          A client's first transaction fences the id's previous user, and aborts what that user left open. An id runs
          one transaction at a time, so others wait for their turn, for up to `timeout_ms`. With None, the client uses
          an id of its own for each concurrent transaction. Nothing fences those, so after a crash, an open transaction
          holds up its readers until its timeout.
        - consumer: a group consumer. The transaction commits the offsets of all records that it has returned since its
          last transaction or `GroupConsumer.commit`. After an abort, it returns them again. From its first transaction
          on, the consumer commits nothing automatically.
        - timeout_ms: how long the transaction may stay open before the cluster aborts it, from 1 s to the
          cluster's ``timeouts.transaction_timeout_max_ms`` (1 hour by default).
        - compression: the same as for `producer`.

        Raises InvalidArgument, naming the parameter.
        """
        if id is not None and not (isinstance(id, str) and id):
            raise InvalidArgument(f"the transactional id must be a non-empty string, not {id!r}", field="id")
        if consumer is not None and not isinstance(consumer, GroupConsumer):
            raise InvalidArgument(f"consumer must be a GroupConsumer, not {consumer!r}", field="consumer")
        timeout_ms = to_ms(timeout_ms)
        in_range(TIMEOUT_MS_MIN, TIMEOUT_MS_MAX, timeout_ms=timeout_ms)
        settings = TransactionSettings(timeout_ms, to_compression(compression))
        return Transaction(self._transactional_ids, id, settings, consumer)

    async def serve(
        self,
        *jobs: Job,
        grace_ms: Duration = 25_000,
        around: Hook | None = None,
        stop: asyncio.Event | None = None,
        until: RunUntil = None,
    ) -> None:
        """Run workers, group members and repeated functions until SIGTERM or Ctrl-C, and then stop them gracefully.

            await client.serve(
                client.queue("orders", "mail", value=Order).handled_by(send_mail, concurrency=8),
                client.consumer("orders", group="view", value=Order).handled_by(update_view),
            )

        The jobs wait for the cluster while it is unavailable, also at the start. Any other error of a job stops them
        all, and is raised.

        - grace_ms: the time for stopping. Running handlers get four fifths of it, and are then cancelled, so that their
          messages are delivered again. Finished work is acknowledged or committed. If that does not succeed in time,
          an error is raised.
        - around: the hook around the handlers of workers and group members. See `QueueWorker.run`.
        - stop: stop when this is set, and leave the signals alone. Use it inside a server that handles them itself.
        - until: "empty" also stops once no job has work left.
        """
        with stop_on_signals(asyncio.get_running_loop()) if stop is None else nullcontext(stop) as stopping:
            await service.serve(jobs, to_ms(grace_ms), around, stopping, until)

    async def __aenter__(self) -> Self:
        if self._metadata.is_lazy:
            return self
        limit_ms = self._connect_timeout_ms
        reason = Unavailable(f"no answer from {self._addresses} within {limit_ms} ms")

        async def refresh() -> None:
            nonlocal reason
            try:
                await self._metadata.refresh()
            except NotReady as error:
                reason = error
                raise

        try:
            async with asyncio.timeout(limit_ms / 1000):
                await self._retry_policy.call(refresh, _may_retry_connect, timeout_ms=limit_ms)
        except TimeoutError:
            await self.close()
            raise reason from None
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if is_interruption(error):
            self._open_objects.note_interrupted()
        await close_at_end_of_block(self.close(), error)

    async def close(self) -> None:
        """Close the producers and workers that are still open, and then all connections. Raises the first error of
        `Producer.close` or `QueueWorker.close`.

        Close consumers first, or their requests in flight will fail.
        """
        try:
            await self._open_objects.close()
        finally:
            await self._close_shared_requester()
            await self._transactional_ids.close()
            await self._pool.close()
            await self._metadata.close()


def to_compression(name: str) -> Compression:
    """Parse the name of a compression codec. Raises InvalidArgument."""
    if name not in ("none", "zstd", "lz4"):
        raise InvalidArgument(f'compression must be "none", "zstd" or "lz4", not {name!r}', field="compression")
    return Compression[name.upper()]


def _addresses_from_environment() -> str:
    if addresses := os.environ.get("RAFTMQ_BOOTSTRAP"):
        return addresses
    raise InvalidArgument("pass the cluster's addresses, or set RAFTMQ_BOOTSTRAP to them", field="addresses")


def _join_addresses(addresses: Sequence[str]) -> str:
    try:
        return ",".join(addresses)
    except TypeError:
        text = f'must be "host:port,host:port" or a list of such strings, not {addresses!r}'
        raise InvalidArgument(text, field="addresses") from None


def _load_tls_credentials(tls: str | os.PathLike[str] | Tls) -> Credentials:
    # Imported only here: the library that reads certificates is slow to import.
    from raftmq.common.tls.client import Credentials
    from raftmq.common.tls.pem import CertificateError

    try:
        return Credentials(tls)
    except CertificateError as error:
        raise InvalidArgument(str(error), field="tls") from None


def _may_retry_connect(error: RaftmqError) -> bool:
    """Return whether connecting again may help, which it does not after a rejected certificate or a wrong port."""
    return may_retry_read(error) and not isinstance(error, TlsFailed | WrongPort)
