"""`connect`, and the `Client` that it makes."""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Callable, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Any, Literal, Self, Unpack, overload

from raftmq.client._consume.fetcher import FetchSettings
from raftmq.client._net.connection import AddressMap, ConnectionPool, NodeChannel, parse_addresses
from raftmq.client._net.convert import in_range
from raftmq.client._net.functions import is_async
from raftmq.client._net.login import Secret, session_of
from raftmq.client._net.router import MetadataCache, Router
from raftmq.client._produce.accumulator import ProducerSettings
from raftmq.client._produce.records import check_acks
from raftmq.client._produce.transaction_user import TIMEOUT_MS_MAX, TIMEOUT_MS_MIN, TransactionSettings, TransactionUser
from raftmq.client._queue.key_runs import KEY_RUN_MAX
from raftmq.client.access_rules import Users
from raftmq.client.admin import Admin
from raftmq.client.cluster import Backups, Cluster
from raftmq.client.consumer import Consumer, Start, Until, check_place, list_offsets
from raftmq.client.group_consumer import GroupConsumer
from raftmq.client.groups import GroupOptions, Groups, group_consumer
from raftmq.client.monitoring import Monitoring
from raftmq.client.plans import Plans
from raftmq.client.producer import Producer
from raftmq.client.publishing import PublishingClient
from raftmq.client.queue import QueueWorker, WorkerSettings
from raftmq.client.queue_admin import Queues
from raftmq.client.queue_message import LEASE_MS_MAX, LEASE_MS_MIN
from raftmq.client.retry import RetryPolicy, may_retry_read
from raftmq.client.table import K, Table, TableOptions, V
from raftmq.client.tracing import traced
from raftmq.client.transaction_admin import Transactions
from raftmq.client.transactions import Transaction
from raftmq.client.types import Acks, Compression, Isolation, PartitionOffsets
from raftmq.common.tls import Tls
from raftmq.errors import InvalidArgument, RaftmqError, TlsFailed, Unavailable, WrongPort

if TYPE_CHECKING:
    from raftmq.common.tls.client import Credentials

DEFAULT_IN_FLIGHT = 8
MAX_IN_FLIGHT = 64
"""The broker remembers this many batches of a producer: of an older one it could not return the offset."""
_CLIENT_ID = re.compile(r"[!-~]{0,128}")


def connect(
    addresses: str | Sequence[str],
    *,
    connect_timeout_ms: int = 10_000,
    retry: RetryPolicy | None = None,
    address_map: AddressMap | None = None,
    client_id: str = "",
    tls: str | os.PathLike[str] | Tls | None = None,
    user: str | None = None,
    password: Secret | None = None,
    token: Secret | None = None,
) -> Client:
    """A client of the cluster that any of `addresses` belongs to: "host:port,host:port", or a list.

    Entering the client (``async with``) asks any of the addresses for the cluster's nodes. Later calls go to these
    nodes, so that a single address is enough if it answers on entering.

    connect_timeout_ms: how long entering may take before it raises the last error.
    retry: back-off between attempts, and a function to call before each wait.
    address_map: called with the host and port that a node advertises; returns the host and port to dial instead. Not
    applied to `addresses`.
    client_id: the client whose quota the calls use (`Admin.set_quota`), 1 to 128 printable characters; "": the calls
    use the quota of the address that they come from.

    tls: for clusters with certificates: the file that ``raftmq certs client`` writes, or `Tls` with several files. The
    files are read again for new connections. None: plain text.

    user, password: who this client is. It signs in once, for all nodes; the password does not leave this process. A
    function that gets the password is called for each login: so it may change while the program runs.
    token: instead of both, a token of another system that the cluster accepts, or a function that gets one. When a node
    refuses the token, the function is called again.
    With `tls`, the environment counts for what is left out: ``RAFTMQ_USER`` with ``RAFTMQ_PASSWORD_FILE``, or
    ``RAFTMQ_TOKEN_FILE``, or ``RAFTMQ_TOKEN``. Files are read again for each login. Without all of these, the client is
    the one that its certificate names.

    Raises InvalidArgument, naming the parameter.
    """
    if not _CLIENT_ID.fullmatch(client_id):
        raise InvalidArgument("has 1 to 128 printable characters, no blanks", field="client_id")
    if address_map is not None and is_async(address_map):
        raise InvalidArgument("is to be a plain function: it only names another address", field="address_map")
    if not isinstance(addresses, str):
        addresses = _joined(addresses)
    credentials = None if tls is None else _credentials(tls)
    session = session_of(client_id, user, password, token, credentials)
    pool = ConnectionPool(address_map, lambda address: NodeChannel(address, session, credentials), session)
    return Client(addresses, connect_timeout_ms=connect_timeout_ms, retry=retry, address_map=address_map, pool=pool)


class Client(PublishingClient):
    """A connection to a cluster. Made by `connect`, used in an ``async with`` block, by one event loop."""

    def __init__(
        self,
        addresses: str,
        *,
        connect_timeout_ms: int,
        retry: RetryPolicy | None,
        address_map: AddressMap | None,
        pool: ConnectionPool | None = None,
    ) -> None:
        self._addresses = addresses
        self._connect_timeout_ms = connect_timeout_ms
        self._policy = retry or RetryPolicy()
        self._pool = pool or ConnectionPool(address_map)
        self._metadata = MetadataCache(self._pool, parse_addresses(addresses))
        super().__init__(Router(self._metadata, self._policy))
        self._transaction_users: dict[str, TransactionUser] = {}
        """By id."""
        self.admin = Admin(self._router)
        """Topics."""
        self.cluster = Cluster(self._router)
        """Nodes and replicas."""
        self.groups = Groups(self._router)
        """Consumer groups."""
        self.queues = Queues(self._router)
        """Queue groups and dead letters; `queue` makes workers."""
        self.transactions = Transactions(self._router)
        """Which transactions there are; `transaction` makes them."""
        self.users = Users(self._router)
        """Users and their passwords."""
        self.monitoring = Monitoring(self._router)
        """Why something is as it is, and what became of a record."""
        self.plans = Plans(self._router)
        """Changes that are said first, and carried out by their id."""
        self.backups = Backups(self._router)
        """Reads of logs and states, for ``raftmq backup``."""

    @property
    def cluster_id(self) -> str:
        return self._metadata.image.cluster_id

    def time_ms(self) -> int:
        """The cluster's time in milliseconds since the Unix epoch. It is exact to within the time that a node's answer
        took, and may differ from this machine's clock."""
        return self._metadata.clock.time_ms()

    async def list_offsets(
        self,
        topic: str,
        partitions: Sequence[int] | None = None,
        *,
        appended_at: datetime | None = None,
        timeout_ms: int = 15_000,
    ) -> tuple[PartitionOffsets, ...]:
        """Bounds of a topic's partitions (None: all), sorted by number. A high watermark covers every record
        acknowledged before the call. `appended_at`, with a time zone, also requests the first offset appended then or
        later. Raises UnknownTopic, UnknownPartition, InvalidArgument."""
        description = await self._metadata.topic(topic)
        wanted = [p.partition for p in description.partitions] if partitions is None else sorted(set(partitions))
        bounds = await list_offsets(self._router, topic, wanted, appended_at=appended_at, timeout_ms=timeout_ms)
        return tuple(bounds[partition] for partition in wanted)

    def producer(
        self,
        topic: str,
        *,
        acks: Acks = Acks.ALL,
        idempotent: bool | None = None,
        compression: Literal["none", "zstd", "lz4"] = "none",
        linger_ms: float = 5,
        max_batch_bytes: int = 256 * 1024,
        max_batch_records: int = 10_000,
        max_in_flight: int | None = None,
        buffer_bytes: int = 64 * 1024 * 1024,
        delivery_timeout_ms: int = 120_000,
        request_timeout_ms: int = 5_000,
        stream: bool = False,
    ) -> Producer:
        """A producer of one topic; see `Producer`.

        acks: when the leader acknowledges a batch.
        idempotent: a retry never stores a duplicate. None: True with ALL and QUORUM; impossible with LEADER and NONE.
        If False, a batch that may have been applied is not retried, and its error is raised.
        compression: of each batch: "zstd" (smaller), "lz4" (faster) or "none". Sizes below are before compression.
        linger_ms: how long a batch that is not full waits for more records while other batches are under way.
        max_batch_bytes, max_batch_records: when a batch is full; the topic's own limit in bytes holds too.
        max_in_flight: batches of a partition under way at once, 1 to 64; None: 8, or 1 if not idempotent, because
        then a retried batch may be stored behind its successor.
        buffer_bytes: how many bytes of records may wait for their acknowledgement.
        delivery_timeout_ms: time from `Producer.send` until a record that is not acknowledged fails for good.
        request_timeout_ms: time for an attempt: a silent node delays a batch this long before another node is tried. A
        large batch on a slow connection gets as much more time as it needs, while the node can be reached.
        stream: batches travel as messages of a single stream to each node (ProduceStream), not in a call each, which
        costs client and node less. All producers of a client share the streams, with at most 128 batches or 16 MiB
        under way on each; a partition that does not answer leaves at least half of that to the others.

        Raises InvalidArgument, naming the parameter.
        """
        check_acks(acks)
        if idempotent is None:
            idempotent = acks in (Acks.ALL, Acks.QUORUM)
        if max_in_flight is None:
            max_in_flight = DEFAULT_IN_FLIGHT if idempotent else 1
        if idempotent and acks in (Acks.LEADER, Acks.NONE):
            raise InvalidArgument(f"idempotence needs QUORUM or ALL, not {acks.name}", field="acks")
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
        )
        return traced(Producer)(topic, self._router, settings, buffer_bytes=buffer_bytes)

    @overload
    def consumer(
        self,
        topic: str,
        *,
        start: Start | None = None,
        partitions: Sequence[int] | None = None,
        until: Until | None = None,
        on_trimmed: Literal["error", "earliest"] = "error",
        isolation: Isolation = Isolation.COMMITTED,
        max_bytes: int = 1024 * 1024,
        max_wait_ms: int = 30_000,
        prefetch_bytes: int = 4 * 1024 * 1024,
        unavailable_timeout_ms: int = 120_000,
        rack: str = "",
    ) -> Consumer: ...

    @overload
    def consumer(self, topic: str | Sequence[str], *, group: str, **options: Unpack[GroupOptions]) -> GroupConsumer: ...

    def consumer(self, topic: Any, *, group: str | None = None, **options: Any) -> Any:
        """A consumer that reads a topic alone: `topic_consumer`; with `group`, a member of it: `group_consumer`."""
        return self.topic_consumer(topic, **options) if group is None else self.group_consumer(topic, group, **options)

    def group_consumer(self, topics: str | Sequence[str], group: str, **options: Unpack[GroupOptions]) -> GroupConsumer:
        """A member of a consumer group, which shares `topics` with the other members; see `GroupConsumer`, and
        `GroupOptions` for the options. Raises InvalidArgument, naming the parameter."""
        names = (topics,) if isinstance(topics, str) else tuple(topics)
        return group_consumer(self._router, names, group, **options)

    def topic_consumer(
        self,
        topic: str,
        *,
        start: Start | None = None,
        partitions: Sequence[int] | None = None,
        until: Until | None = None,
        on_trimmed: Literal["error", "earliest"] = "error",
        isolation: Isolation = Isolation.COMMITTED,
        max_bytes: int = 1024 * 1024,
        max_wait_ms: int = 30_000,
        prefetch_bytes: int = 4 * 1024 * 1024,
        unavailable_timeout_ms: int = 120_000,
        rack: str = "",
    ) -> Consumer:
        """A consumer of one topic; see `Consumer`.

        start: "earliest", "latest", a time (with a time zone: the first record appended then or later), an offset for
        all partitions, or an offset for each. Required: every guess would skip or repeat records.
        partitions: the partitions to read; None: all, also those that the topic gets later, from their first record on.
        until: where the iteration ends. "high_watermark": at the high watermarks of the time when the block is entered;
        a time: before the first record appended then or later, and not after those high watermarks either; an offset
        for all partitions, or for each: before this offset. None: the iteration never ends.
        on_trimmed: what happens when the wanted offset is below the log's start: "error" raises OffsetOutOfRange,
        "earliest" continues at the start (`Consumer.trimmed` counts the skipped records).
        max_bytes, max_wait_ms: limits of a fetch, at most 8 MiB and 60 s; over a slow connection a fetch is smaller.
        Records end its wait at once, and only a partition that has had none for a second is waited for longer.
        prefetch_bytes: how much is fetched ahead for each partition; a soft limit.
        unavailable_timeout_ms: how long a partition may fail to answer before its last error is raised.
        rack: read each partition from a replica in this rack if that replica is in sync, else from its leader. The
        replica never returns uncommitted records, but may be behind the leader: by a heartbeat, or for an election
        timeout once it is cut off.

        Raises InvalidArgument, naming the parameter.
        """
        if start is None:
            raise InvalidArgument('start is required: "earliest", "latest", a time or an offset', field="start")
        check_place(start, ("earliest", "latest"), "start")
        if until is not None:
            check_place(until, ("high_watermark",), "until")
        settings = FetchSettings(
            max_bytes, max_wait_ms, isolation, prefetch_bytes, unavailable_timeout_ms, on_trimmed, rack
        )
        kind = traced(Consumer)
        return kind(topic, self._router, settings, partitions=partitions, start=start, until=until)

    @overload
    def table(self, topic: str, **options: Unpack[TableOptions]) -> Table[bytes, bytes]: ...

    @overload
    def table(self, topic: str, *, key: Callable[[bytes], K], **options: Unpack[TableOptions]) -> Table[K, bytes]: ...

    @overload
    def table(self, topic: str, *, value: Callable[[bytes], V], **options: Unpack[TableOptions]) -> Table[bytes, V]: ...

    @overload
    def table(
        self, topic: str, *, key: Callable[[bytes], K], value: Callable[[bytes], V], **options: Unpack[TableOptions]
    ) -> Table[K, V]: ...

    def table(
        self,
        topic: str,
        *,
        key: Callable[[bytes], Any] = bytes,
        value: Callable[[bytes], Any] = bytes,
        unavailable_timeout_ms: int = 120_000,
        rack: str = "",
    ) -> Any:
        """The newest value of each key of a topic, as a mapping that stays current; see `Table`. Made for topics that
        are `compact`, which keep just that; any other topic will do, too.

        key, value: what makes out of bytes what the program works with, such as ``json.loads`` or ``float``. ``str``
            means text in UTF-8.
        unavailable_timeout_ms: how long a partition may fail to answer before opening the table, and `Table.caught_up`,
            raise its last error.
        rack: as for a `consumer`.

        Raises InvalidArgument, naming the parameter.
        """
        settings = FetchSettings(unavailable_timeout_ms=unavailable_timeout_ms, rack=rack)
        return Table(topic, self._router, settings, key, value)

    def queue(
        self,
        topic: str,
        group: str,
        *,
        worker: str = "",
        lease_ms: int | None = None,
        prefetch: int | None = None,
        max_bytes: int = 1024 * 1024,
        partitions: Sequence[int] | None = None,
        unavailable_timeout_ms: int = 120_000,
        key_run_max: int = 1,
    ) -> QueueWorker:
        """A worker of a queue group. A missing group is created with default settings. See `QueueWorker`.

        worker: the worker's name, shown to operators of the queue. Empty: one of its own, of host and process.
        lease_ms: how long the worker may work on a message, 100 ms to 12 h; None: as long as the work takes. If the
            worker dies, other workers get its messages after the lease time in the group's settings.
        prefetch: how many messages the worker holds at most, 1 to 10,000; it fetches ahead up to this number. None:
            128, and the worker fetches ahead only messages that the program will soon take.
        max_bytes: soft limit of an answer; at most 4 MiB.
        partitions: the partitions to take messages from; None: all.
        unavailable_timeout_ms: how long a partition may fail to answer before its last error is raised.
        key_run_max: in a group that is ordered by key, how many messages of one key are leased at once, 1 to 1,000. The
            program gets them one after the other all the same; with `QueueWorker.run`, many times as fast.

        Raises InvalidArgument, naming the parameter.
        """
        in_range(1, KEY_RUN_MAX, key_run_max=key_run_max)
        if prefetch is not None:
            in_range(1, 10_000, prefetch=prefetch)
        in_range(1, 4 * 1024 * 1024, max_bytes=max_bytes)
        in_range(1, 2**31 - 1, unavailable_timeout_ms=unavailable_timeout_ms)
        if lease_ms is not None:
            in_range(LEASE_MS_MIN, LEASE_MS_MAX, lease_ms=lease_ms)
        chosen = None if partitions is None else tuple(dict.fromkeys(partitions))
        settings = WorkerSettings(worker, lease_ms, prefetch, max_bytes, chosen, unavailable_timeout_ms, key_run_max)
        return traced(QueueWorker)(self._router, topic, group, settings)

    def transaction(
        self,
        id: str,
        consumer: GroupConsumer | None = None,
        *,
        timeout_ms: int = 60_000,
        compression: Literal["none", "zstd", "lz4"] = "none",
    ) -> Transaction:
        """A block whose records, offsets and acknowledgements count together, or not at all; see `Transaction`.

        id: what this process is known by, and the one that takes its place when it has died: 1 to 249 characters. The
            first transaction of a client takes the id over: whoever used it before can do no more, and what that one
            has left open is aborted. One transaction at a time; those that run side by side need an id each.
        consumer: a member of a group. What it has given since its last record was done, and gives in the block, is
            committed with the transaction; if that is aborted, the consumer gives it again.
        timeout_ms: how long a transaction may be open, 1 s to 15 min; then the cluster aborts it.
        compression: as for a `producer`.

        Raises InvalidArgument, naming the parameter.
        """
        if not isinstance(id, str) or not id:
            raise InvalidArgument(f"a text is expected, not {id!r}", field="id")
        if consumer is not None and not isinstance(consumer, GroupConsumer):
            raise InvalidArgument(f"a member of a group is expected, not {consumer!r}", field="consumer")
        in_range(TIMEOUT_MS_MIN, TIMEOUT_MS_MAX, timeout_ms=timeout_ms)
        user = self._transaction_users.get(id)
        if user is None:
            user = self._transaction_users[id] = TransactionUser(id, self._router)
        return Transaction(user, TransactionSettings(timeout_ms, to_compression(compression)), consumer)

    async def __aenter__(self) -> Self:
        limit_ms = self._connect_timeout_ms
        try:
            async with asyncio.timeout(limit_ms / 1000):
                await self._policy.call(self._metadata.refresh, _may_connect_later, timeout_ms=limit_ms)
        except TimeoutError:
            await self.close()
            raise Unavailable(f"no answer from {self._addresses} within {limit_ms} ms") from None
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close all connections. Close producers and consumers before: their calls under way fail."""
        for user in self._transaction_users.values():
            await user.close()
        await self._pool.close()
        await self._metadata.close()


def to_compression(name: str) -> Compression:
    """Raises InvalidArgument."""
    if name not in ("none", "zstd", "lz4"):
        raise InvalidArgument(f'compression is "none", "zstd" or "lz4", not {name!r}', field="compression")
    return Compression[name.upper()]


def _joined(addresses: Sequence[str]) -> str:
    try:
        return ",".join(addresses)
    except TypeError:
        text = f'"host:port,host:port" or a list of such texts is expected, not {addresses!r}'
        raise InvalidArgument(text, field="addresses") from None


def _credentials(tls: str | os.PathLike[str] | Tls) -> Credentials:
    # Imported only here: the library that reads certificates is slow to import.
    from raftmq.common.tls.client import Credentials
    from raftmq.common.tls.pem import CertificateError

    try:
        return Credentials(tls)
    except CertificateError as error:
        raise InvalidArgument(str(error), field="tls") from None


def _may_connect_later(error: RaftmqError) -> bool:
    """Whether connecting again may help. A certificate that is refused now will be refused again, and a port stays what
    it is."""
    return may_retry_read(error) and not isinstance(error, TlsFailed | WrongPort)
