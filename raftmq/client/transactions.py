"""Records, offsets and acknowledgements that count together, or not at all.

    block entered ──Begin, the first time──> records leave while the program works
                                                  │
    block left ──> records stored, offsets committed, messages acknowledged: all at once ──> End: committed
                                                  └── an error of any, or of the program ──> End: aborted

The coordinator decides by the one call End; whatever comes too late for it is refused, because each transaction has an
epoch of its own. So nothing here has to be undone, and an end that is in doubt may be asked for once more.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Mapping
from functools import partial
from types import TracebackType
from typing import Any, Self

from raftmq.client.commits import CommitMetadata, commit_outside, expect_offsets_of, offsets_of, raise_first
from raftmq.client.event_loop import Opened
from raftmq.client.group_consumer import GroupConsumer
from raftmq.client.membership import Partition
from raftmq.client.queue_message import QueueMessage, after_earlier_ones
from raftmq.client.retry import with_outcome
from raftmq.client.settling import Settler
from raftmq.client.transaction_user import TransactionProducer, TransactionSettings, TransactionUser
from raftmq.client.types import ConsumedRecord, Headers, RecordReceipt
from raftmq.errors import FencedProducer, InvalidArgument, Outcome, RaftmqError, TransactionAborted
from raftmq.v1 import types_pb2


class Transaction:
    """A block whose results count together, or not at all. Made by `Client.transaction`.

        async with client.transaction("billing", consumer) as transaction:
            await transaction.send("bills", bill(order.value), key=order.key)

    Leaving the block commits; where it raises, or is cancelled, everything is aborted, and the error goes on. Readers
    see nothing of a transaction before it is committed.

    An error that the end of the block raises has an ``outcome``. NOT_APPLIED: nothing of the transaction counts, and it
    may be done once more. UNKNOWN: no node has answered whether it is committed. A consumer that belongs to the
    transaction needs no care in either case: it goes on behind what is committed.
    """

    def __init__(self, user: TransactionUser, settings: TransactionSettings, consumer: GroupConsumer | None) -> None:
        self.id = user.name
        self._user = user
        self._settings = settings
        self._consumer = consumer
        self._messages: dict[Settler, dict[QueueMessage, None]] = {}
        self._commits: list[partial[Coroutine[Any, Any, None]]] = []
        self._opened = Opened("the transaction")
        self._is_open = False

    async def send(
        self,
        topic: str,
        value: bytes | None,
        key: bytes | None = None,
        partition: int | None = None,
        headers: Headers = (),
        timestamp_ms: int | None = None,
        *,
        deliver_at_ms: int = 0,
        deliver_after_ms: int = 0,
        expires_at_ms: int = 0,
        priority: int = 0,
    ) -> asyncio.Future[RecordReceipt]:
        """Append a record to `topic`; see `Producer.send` for its parts. Waits only for room in the buffer: the end of
        the block waits until all records are stored, and raises what went wrong with any. The future is the record's
        receipt, for programs that need its offset.

        Raises UnknownTopic, UnknownPartition, MessageTooLarge, InvalidArgument, and the error by which the transaction
        has failed already.
        """
        producer = self._user.producers.get(topic) if self._is_open else None
        if producer is None:
            producer = await self._producer(topic)
        try:
            return await producer.enqueue(
                value, key, partition, headers, timestamp_ms,
                deliver_at_ms=deliver_at_ms, deliver_after_ms=deliver_after_ms, expires_at_ms=expires_at_ms,
                priority=priority,
            )  # fmt: skip
        except RaftmqError:
            self._user.raise_failure()
            raise

    async def ack(self, message: QueueMessage) -> None:
        """Acknowledge a message of a queue with this transaction. If it is aborted, the message is as it was before: it
        can be retried, say, and so it is where ``async with message`` or `QueueWorker.run` is around the block. The end
        of the block raises LeaseExpired where another worker may have the message."""
        self._check_open()
        self._take(message)

    async def commit_offsets(
        self, group: str, offsets: Mapping[Partition, int] | ConsumedRecord, *, metadata: CommitMetadata = ""
    ) -> None:
        """Commit offsets of a consumer group without members with this transaction, as `Groups.commit_offsets` does at
        once; or a record, with all that come before it in its partition. A member of a group is named where the
        transaction is made instead. The end of the block raises the errors of `Groups.commit_offsets`."""
        self._check_open()
        given = dict(offsets_of(offsets))
        expect_offsets_of(metadata, given)
        self._commits.append(
            partial(self._commit, group, offsets if isinstance(offsets, ConsumedRecord) else given, metadata)
        )

    @property
    def producers(self) -> Mapping[str, TransactionProducer]:
        """Those that the transaction sends by, by topic."""
        return self._user.producers

    async def _producer(self, topic: str) -> TransactionProducer:
        self._check_open()
        return await self._user.producer(topic)

    def _take(self, message: QueueMessage) -> None:
        """See `ack`. Any thread may call this."""
        if not isinstance(message, QueueMessage):
            raise InvalidArgument(f"a message of a queue is expected, not {message!r}", field="message")
        message._promise()
        self._messages.setdefault(message._worker._settler(message.partition), {})[message] = None

    def _fail(self, error: RaftmqError) -> None:
        """The transaction cannot be committed."""
        self._user.fail(error)

    # -- the block ---------------------------------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        await self._user.begin(self._settings)
        try:
            if self._consumer is not None:
                self._consumer._begin_transaction()
        except BaseException:
            self._user.is_busy = False
            raise
        self._messages, self._commits = {}, []
        self._opened.here()
        self._is_open = True
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._opened.check()
        self._is_open, is_committed = False, False
        try:
            if error is None:
                await self._finish()
                is_committed = True
            else:
                await self._abort(error)
        finally:
            self._user.is_busy = False
            if self._consumer is not None:
                self._consumer._end_transaction(is_committed=is_committed)

    async def _finish(self) -> None:
        """Commit, or raise why nothing of the transaction counts."""
        self._user.seal()
        work = [self._user.delivered()]
        if self._consumer is not None:
            work.append(self._consumer._commit_in(self._user.transaction()))
        work += [commit(self._user.transaction()) for commit in self._commits]
        work += [self._acknowledge(settler, list(messages)) for settler, messages in self._messages.items()]
        try:
            await _together(work)
        except RaftmqError as error:
            self._user.fail(error)
            await self._abort(error)
            raise with_outcome(error, Outcome.NOT_APPLIED) from None
        except BaseException as error:
            await self._abort(error)
            raise
        await self._user.commit()

    async def _abort(self, error: BaseException) -> None:
        """Abort because of `error`. Raises a better one where it only says that nothing more is taken."""
        for messages in self._messages.values():
            for message in messages:
                message._disappoint(error)
        failure = self._user.failure
        await self._user.abort()
        if isinstance(error, FencedProducer) and isinstance(failure, FencedProducer):
            self._user.raise_loss()
            text = f"transaction {self.id} was open for longer than {self._settings.timeout_ms} ms, or was aborted"
            raise TransactionAborted(text, field="transaction") from None

    async def _commit(
        self,
        group: str,
        offsets: Mapping[Partition, int] | ConsumedRecord,
        metadata: CommitMetadata,
        transaction: types_pb2.Transaction,
    ) -> None:
        calls = self._user.group(group)
        raise_first(await commit_outside(calls, offsets, metadata, self._settings.within_ms, transaction))

    async def _acknowledge(self, settler: Settler, messages: list[QueueMessage]) -> None:
        try:
            await after_earlier_ones(messages)
            await settler.ack_in(self._user.transaction(), [message.token for message in messages])
        except BaseException as error:
            for message in messages:
                message._failed(error)
            raise
        for message in messages:
            message.settled()

    def _check_open(self) -> None:
        self._opened.check()
        if not self._is_open:
            raise RuntimeError("the transaction has ended: use it inside its `async with`")
        self._user.raise_failure()


async def _together(works: list[Coroutine[Any, Any, None]]) -> None:
    """Wait for all. The first error ends the others, and is raised."""
    if len(works) == 1:
        await works[0]
        return
    try:
        async with asyncio.TaskGroup() as group:
            for work in works:
                group.create_task(work)
    except BaseExceptionGroup as errors:
        raise errors.exceptions[0] from None
