"""Provides `Transaction`, which commits records, offsets and acknowledgements atomically.

    block entered ──Begin, the first time──> records leave while the program works
                                                  │
    block left ──> records stored, offsets committed, messages acknowledged: all at once ──> End: committed
                                                  └── an error of any, or of the program ──> End: aborted

The single End request decides the outcome at the coordinator. Anything that arrives later is rejected, because each
transaction has its own epoch. So the client never has to undo anything, and can repeat an End whose outcome is unknown.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Mapping
from functools import partial
from types import TracebackType
from typing import Any, Self

from raftmq.client.consuming.commits import (
    CommitMetadata,
    check_metadata_partitions,
    commit_without_joining,
    offsets_to_commit,
    raise_first_rejection,
)
from raftmq.client.consuming.group_consumer import GroupConsumer
from raftmq.client.consuming.membership import Partition
from raftmq.client.net.event_loop import LoopAffinity
from raftmq.client.queues.acknowledgements import Settler
from raftmq.client.queues.message import QueueMessage, wait_for_earlier_acks, wait_for_records
from raftmq.client.times import Duration, Time
from raftmq.client.transactions.known_ids import KnownIds
from raftmq.client.transactions.manager import TransactionManager, TransactionSettings
from raftmq.client.transactions.producer import TransactionProducer
from raftmq.client.types import ConsumedRecord, Headers, Key, RecordReceipt, Value
from raftmq.errors import FencedProducer, InvalidArgument, Outcome, RaftmqError, TransactionAborted, with_outcome
from raftmq.v1 import types_pb2


class Transaction:
    """Commits everything in its block atomically. Create it with `Client.transaction`.

        async with client.transaction("billing", consumer) as transaction:
            await transaction.send("bills", bill(order.value), key=order.key)

    Leaving the block commits. If the block raises or is cancelled, the transaction is aborted and the exception
    propagates. Readers see nothing of a transaction before it commits.

    An error raised at the end of the block has an ``outcome``. NOT_APPLIED means that the transaction had no effect and
    can be repeated. UNKNOWN means that no node confirmed whether it committed. In both cases, the transaction's
    consumer automatically resumes from the committed offsets.
    """

    def __init__(
        self, ids: KnownIds, id: str | None, settings: TransactionSettings, consumer: GroupConsumer | None
    ) -> None:
        self.id = id or ""
        """The transactional id. If the client chooses it, it is empty until the block is entered."""
        self._ids = ids
        self._has_own_id = id is not None
        self._manager: TransactionManager
        self._calling_thread: int | None = None
        """The thread that enters the block, in the blocking client."""
        self._settings = settings
        self._consumer = consumer
        self._messages_to_ack: dict[Settler, dict[QueueMessage, None]] = {}
        self._offset_commits: list[partial[Coroutine[Any, Any, None]]] = []
        self._loop_affinity = LoopAffinity("the transaction")
        self._is_open = False

    async def send(
        self,
        topic: str,
        value: Value,
        key: Key = None,
        partition: int | None = None,
        headers: Headers = (),
        timestamp_ms: Time | None = None,
        *,
        deliver_at_ms: Time = 0,
        deliver_after_ms: Duration = 0,
        expires_at_ms: Time = 0,
        priority: int = 0,
    ) -> asyncio.Future[RecordReceipt]:
        """Append a record to `topic`, and return a future for its receipt. See `Producer.send` for the arguments.

        This waits only for buffer space. The end of the block waits until all records are stored and raises any
        failure, so await the future only if you need the offset.

        Raises UnknownTopic, UnknownPartition, MessageTooLarge, InvalidArgument, and any error that has already failed
        the transaction.
        """
        producer = self._manager.producers.get(topic) if self._is_open else None
        if producer is None:
            producer = await self._producer(topic)
        try:
            return await producer.enqueue(
                value,
                key,
                partition,
                headers,
                timestamp_ms,
                deliver_at_ms=deliver_at_ms,
                deliver_after_ms=deliver_after_ms,
                expires_at_ms=expires_at_ms,
                priority=priority,
            )
        except RaftmqError:
            self._manager.raise_failure()
            raise

    async def ack(self, message: QueueMessage[Any]) -> None:
        """Acknowledge a queue message as part of this transaction.

        If the transaction aborts, the message stays leased and can be retried, which an enclosing ``async with
        message`` or `QueueWorker.run` does automatically. The end of the block raises LeaseExpired if another worker
        may have the message.
        """
        self._check_open()
        self._add_message(message)

    async def commit_offsets(
        self, group: str, offsets: Mapping[Partition, int] | ConsumedRecord[Any], *, metadata: CommitMetadata = ""
    ) -> None:
        """Commit offsets for a consumer group without members, as part of this transaction.

        `offsets` is a mapping as in `Groups.commit_offsets`, or a record, which commits it and all earlier records of
        its partition. For a group member, pass the consumer to `Client.transaction` instead. The end of the block
        raises the errors of `Groups.commit_offsets`.
        """
        self._check_open()
        given = dict(offsets_to_commit(offsets))
        check_metadata_partitions(metadata, given)
        self._offset_commits.append(
            partial(self._commit_offsets, group, offsets if isinstance(offsets, ConsumedRecord) else given, metadata)
        )

    @property
    def producers(self) -> Mapping[str, TransactionProducer]:
        """The producers that the transaction uses, by topic."""
        return self._manager.producers

    async def _producer(self, topic: str) -> TransactionProducer:
        self._check_open()
        return await self._manager.producer(topic)

    def _add_message(self, message: QueueMessage) -> None:
        """Register a queue message to be acknowledged when the transaction commits. Any thread may call this."""
        if not isinstance(message, QueueMessage):
            raise InvalidArgument(f"only a queue message can be acknowledged, not {message!r}", field="message")
        message._join_transaction()
        self._messages_to_ack.setdefault(message._worker._settler(message.partition), {})[message] = None

    def _fail(self, error: RaftmqError) -> None:
        """Mark the transaction as failed, so that it cannot commit."""
        self._manager.fail(error)

    # -- the block ---------------------------------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        if self._consumer is None:
            await self._begin()
        else:
            self._consumer._check_free_for_transaction()
            try:
                await self._consumer._begin_transaction()
                await self._begin()
            except BaseException:
                self._consumer._end_transaction(is_committed=False)  # nothing will process the records returned so far
                raise
        self._messages_to_ack = {}
        self._offset_commits = []
        self._loop_affinity.bind_to_running_loop()
        self._is_open = True
        return self

    async def _begin(self) -> None:
        # Nothing may suspend between choosing a free id and beginning, or another transaction could choose it too.
        manager = self._ids.manager(self.id) if self._has_own_id else self._ids.free_manager()
        await manager.begin(self._settings, self._calling_thread or asyncio.current_task())
        self._manager = manager
        self.id = manager.name

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._loop_affinity.check()
        self._is_open = False
        is_committed = False
        try:
            if error is None:
                await self._finish()
                is_committed = True
            else:
                await self._abort(error)
        finally:
            self._manager.end()
            if self._consumer is not None:
                self._consumer._end_transaction(is_committed=is_committed)

    async def _finish(self) -> None:
        """Wait for the transaction's records, offsets and acknowledgements to be stored, and commit. On an error,
        abort.
        """
        work = [self._manager.wait_for_delivery()]
        if self._consumer is not None:
            work.append(self._consumer._commit_in_transaction(self._manager.transaction()))
        work += [commit(self._manager.transaction()) for commit in self._offset_commits]
        work += [self._acknowledge(settler, list(messages)) for settler, messages in self._messages_to_ack.items()]
        try:
            await _gather_or_cancel(work)
        except RaftmqError as error:
            self._manager.fail(error)
            await self._abort(error)
            raise with_outcome(error, Outcome.NOT_APPLIED) from None
        except BaseException as error:
            await self._abort(error)
            raise
        await self._manager.commit()

    async def _abort(self, error: BaseException) -> None:
        """Abort the transaction because of `error`. If `error` merely reports that the transaction accepts no more
        records, raise the root cause instead.
        """
        for messages in self._messages_to_ack.values():
            for message in messages:
                message._leave_transaction(error)
        failure = self._manager.failure
        await self._manager.abort()
        if isinstance(error, FencedProducer) and isinstance(failure, FencedProducer):
            self._manager.raise_if_fenced()
            text = f"transaction {self.id} was open for longer than {self._settings.timeout_ms} ms, or was aborted"
            raise TransactionAborted(text, field="transaction") from None

    async def _commit_offsets(
        self,
        group: str,
        offsets: Mapping[Partition, int] | ConsumedRecord,
        metadata: CommitMetadata,
        transaction: types_pb2.Transaction,
    ) -> None:
        calls = self._manager.group(group)
        raise_first_rejection(
            await commit_without_joining(calls, offsets, metadata, self._settings.retry_timeout_ms, transaction)
        )

    async def _acknowledge(self, settler: Settler, messages: list[QueueMessage]) -> None:
        await wait_for_records(messages)
        try:
            await wait_for_earlier_acks(messages)
            await settler.ack_in_transaction(self._manager.transaction(), [message.token for message in messages])
        except BaseException as error:
            for message in messages:
                message._on_settle_failed(error)
            raise
        for message in messages:
            message.settled()

    def _check_open(self) -> None:
        self._loop_affinity.check()
        if not self._is_open:
            raise RuntimeError("the transaction has ended: use it inside its `async with`")
        self._manager.raise_failure()


async def _gather_or_cancel(works: list[Coroutine[Any, Any, None]]) -> None:
    """Wait for all awaitables. The first error cancels the others and is raised."""
    if len(works) == 1:
        await works[0]
        return
    try:
        async with asyncio.TaskGroup() as group:
            for work in works:
                group.create_task(work)
    except BaseExceptionGroup as errors:
        raise errors.exceptions[0] from None
