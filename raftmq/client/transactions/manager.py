"""Manages one transactional id: its producer id and epoch, its producers, and the requests to its coordinator.

A client uses an id for one transaction at a time. Each End response carries the identity for the next transaction, so
Begin is called only once. If the outcome of End is unknown, it is resolved before the next transaction.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace

from raftmq.client.net.coordinator import CoordinatorClient
from raftmq.client.net.router import Router
from raftmq.client.producing.accumulator import ProducerIdAndEpoch, ProducerSettings
from raftmq.client.tracing import is_tracing
from raftmq.client.transactions.producer import TracedTransactionProducer, TransactionProducer
from raftmq.client.types import Acks, Compression
from raftmq.common import rpc_methods
from raftmq.common.rpc import Method
from raftmq.core.records.batch import GENERATED_ID_PREFIX
from raftmq.errors import (
    FencedProducer,
    Outcome,
    PreconditionFailed,
    RaftmqError,
    TransactionAborted,
    Unavailable,
    UnknownTransaction,
    with_outcome,
)
from raftmq.v1 import transactions_pb2, types_pb2

TIMEOUT_MS_MIN = 1_000
TIMEOUT_MS_MAX = 2**31 - 1
ATTEMPT_MS = 5_000
"""Time for one attempt of a call to the coordinator."""
WITHIN_MS_MIN = 30_000
"""Requests are retried for at least this long. That is long enough for a leader election."""
ABORT_MS = 5_000
"""How long a failed block tries to abort its transaction. After that, the transaction's timeout aborts it."""
IDLE_S = 24 * 3_600
"""Nodes forget ids that are unused for a week. An id that has been idle this long is checked before it is reused."""
GENERATED_IDLE_S = 1_800
"""The same for an id that the client has chosen, which nodes forget an hour after its timeout."""
RETRY_MS = 2
"""The first retry delay. It is short, because the usual cause is that the previous transaction's marker is in
flight."""


@dataclass(frozen=True, slots=True)
class TransactionSettings:
    """The settings of a transaction. See `Client.transaction`."""

    timeout_ms: int
    compression: Compression

    @property
    def retry_timeout_ms(self) -> int:
        """The time for which failed requests are retried, in milliseconds."""
        return max(self.timeout_ms, WITHIN_MS_MIN)

    def producer_settings(self) -> ProducerSettings:
        return ProducerSettings(
            acks=Acks.ALL,
            linger_ms=5,
            max_batch_bytes=256 * 1024,
            max_batch_records=10_000,
            max_in_flight=8,
            delivery_timeout_ms=self.timeout_ms,
            request_timeout_ms=ATTEMPT_MS,
            idempotent=True,
            compression=self.compression,
            in_transaction=True,
        )


class TransactionManager:
    """Owns the transactional id `name`, and runs one transaction at a time under it."""

    def __init__(self, name: str, router: Router, on_begin: Callable[[TransactionManager], Awaitable[None]]) -> None:
        self.name = name
        self._on_begin = on_begin
        self._turn = asyncio.Lock()
        self._users = 0
        """The number of transactions that are open or wait for their turn."""
        self._caller: object = None
        """The task or thread whose transaction is open."""
        self.producers: dict[str, TransactionProducer] = {}
        """The producers, keyed by topic."""
        self.failure: RaftmqError | None = None
        """Why the open transaction cannot be committed."""
        policy = replace(router.policy, initial_ms=min(RETRY_MS, router.policy.initial_ms))
        self._router = Router(router.metadata, policy)
        self._calls = CoordinatorClient(self._router, name)
        self._groups: dict[str, CoordinatorClient] = {}
        self._settings: TransactionSettings | None = None
        self._transaction: types_pb2.Transaction | None = None
        """The open transaction or the next one. It is None until Begin has been called."""
        self._may_have_sent = False
        """Whether anything may have been sent in the open transaction."""
        self._is_outcome_in_doubt = False
        """Whether the outcome of the last transaction is unknown."""
        self._used_at = 0.0
        """When the coordinator last returned an identity, by the event loop's clock."""
        self._loss: FencedProducer | None = None
        """The fencing error, once another process has taken over the id."""

    @property
    def is_as_good_as_new(self) -> bool:
        """Whether a new manager would be as good. A fenced one would take the id back from its new owner."""
        return not self._users and self._loss is None

    @property
    def _may_be_forgotten(self) -> bool:
        idle_s = GENERATED_IDLE_S if self.name.startswith(GENERATED_ID_PREFIX) else IDLE_S
        return self._transaction is not None and asyncio.get_running_loop().time() > self._used_at + idle_s

    # -- for who sends -----------------------------------------------------------------------------------------------

    async def next_identity(self, _stale: ProducerIdAndEpoch | None, *, timeout_ms: int) -> ProducerIdAndEpoch:
        """Return the producer id and epoch of the current transaction. See `sender.ProducerIdSource`."""
        assert self._transaction is not None
        return ProducerIdAndEpoch(self._transaction.producer_id, self._transaction.producer_epoch)

    def transaction(self) -> types_pb2.Transaction:
        """Return the current transaction for use in a request, and record that it now needs a commit or an abort."""
        assert self._transaction is not None
        self._may_have_sent = True
        return self._transaction

    async def producer(self, topic: str) -> TransactionProducer:
        """Return the producer for `topic`, opening it on first use. Raises UnknownTopic."""
        producer = self.producers.get(topic)
        if producer is None:
            assert self._settings is not None
            kind = TracedTransactionProducer if is_tracing() else TransactionProducer
            opened = kind(topic, self._router, self._settings.producer_settings(), self)
            await opened.__aenter__()
            self.raise_failure()
            producer = self.producers.setdefault(topic, opened)
        return producer

    def group(self, name: str) -> CoordinatorClient:
        """Return the object that sends requests to a consumer group's coordinator."""
        return self._groups.setdefault(name, CoordinatorClient(self._router, name))

    def fail(self, error: RaftmqError) -> None:
        """Mark the transaction as failed, as when a record could not be stored.

        It sends nothing more and cannot commit.
        """
        if self.failure is None:
            self.failure = error
            for producer in self.producers.values():
                producer.fail(error)

    def raise_failure(self) -> None:
        """Raise the error that failed the transaction, if any. A failed transaction can never commit."""
        if self.failure is not None:
            raise with_outcome(self.failure, Outcome.NOT_APPLIED)

    def raise_if_fenced(self) -> None:
        """Raise FencedProducer if another process has taken over this transactional id."""
        if self._loss is not None:
            raise self._loss.copy()

    # -- a transaction -----------------------------------------------------------------------------------------------

    async def begin(self, settings: TransactionSettings, caller: object) -> None:
        """Begin a transaction for the task or thread `caller`, once it is its turn. Call `end` afterwards.

        Raises FencedProducer if another process has taken over the transactional id, or the last error if a request to
        the coordinator fails.
        """
        await self._wait_for_turn(caller, settings.timeout_ms)
        try:
            self.raise_if_fenced()
            await self._on_begin(self)
            if self._is_outcome_in_doubt or self._may_be_forgotten:
                await self._resolve_in_doubt(settings.retry_timeout_ms)
            if self._settings != settings:
                await self._drop_producers()
            if self._transaction is None or self._settings is None or self._settings.timeout_ms != settings.timeout_ms:
                await self._init_producer(settings)
        except BaseException:
            self.end()
            raise
        self._settings = settings
        self._may_have_sent = False
        self.failure = None
        for producer in self.producers.values():
            producer.start_over()

    def end(self) -> None:
        """Let the next transaction begin."""
        self._users -= 1
        self._caller = None
        self._turn.release()

    async def _wait_for_turn(self, caller: object, timeout_ms: int) -> None:
        text = f"transaction {self.name} is already open in this client: leave out the id to run several at once"
        if self._caller == caller:
            raise PreconditionFailed(text, field="id")
        self._users += 1
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                await self._turn.acquire()
        except BaseException as error:
            self._users -= 1
            if isinstance(error, TimeoutError):
                raise PreconditionFailed(text, field="id") from None
            raise
        self._caller = caller

    async def wait_for_delivery(self) -> None:
        """Reject further records, and wait until all are stored, or raise the error of one that failed."""
        producers = [*self.producers.values()]
        for producer in producers:
            await producer.seal()
        for producer in producers:
            await producer.flush()
        self.raise_failure()

    async def commit(self) -> None:
        """Commit the current transaction.

        An error has the outcome NOT_APPLIED if the transaction was aborted, and UNKNOWN if no node responded.
        """
        if not self._may_have_sent:
            return
        assert self._settings is not None
        self._is_outcome_in_doubt = True
        try:
            await self._end_transaction(self._settings.retry_timeout_ms, commit=True)
        except TransactionAborted as error:
            raise with_outcome(error, Outcome.NOT_APPLIED) from None  # regardless of the outcome of earlier attempts
        except RaftmqError as error:
            if error.outcome is Outcome.NOT_APPLIED:
                raise
            text = f"no node has confirmed whether transaction {self.name} is committed: {error.message}"
            raise type(error)(text, outcome=error.outcome, field=error.field, metadata=error.metadata) from None

    async def abort(self) -> None:
        """Abort the current transaction.

        If no node responds, it is aborted when the next transaction begins or when it times out.
        """
        self.fail(Unavailable("the transaction is aborted", outcome=Outcome.NOT_APPLIED))
        self._is_outcome_in_doubt = self._is_outcome_in_doubt or self._may_have_sent
        await self._drop_producers()
        if self._is_outcome_in_doubt:
            with contextlib.suppress(RaftmqError):
                await self._resolve_in_doubt(ABORT_MS)

    async def close(self) -> None:
        """Stop sending. An open transaction fails."""
        self.fail(Unavailable("the client is closed", outcome=Outcome.NOT_APPLIED))
        await self._drop_producers()

    async def _drop_producers(self) -> None:
        producers = self.producers
        self.producers = {}
        for producer in producers.values():
            producer.fail(Unavailable("the transaction has ended", outcome=Outcome.NOT_APPLIED))
        for producer in producers.values():
            await producer.stop_senders()

    # -- calls to the coordinator ------------------------------------------------------------------------------------

    async def _init_producer(self, settings: TransactionSettings) -> None:
        """Get a producer id and epoch, and abort any transaction that a previous owner of the transactional id left
        open.
        """
        request = transactions_pb2.BeginTransactionRequest(id=self.name)
        request.timeout.FromMilliseconds(settings.timeout_ms)
        if self._transaction is not None:
            request.producer_id = self._transaction.producer_id
            request.producer_epoch = self._transaction.producer_epoch
        self._adopt_identity(
            await self._call_coordinator(rpc_methods.BEGIN_TRANSACTION, request, settings.retry_timeout_ms)
        )

    async def _resolve_in_doubt(self, within_ms: int) -> None:
        """Resolve a previous transaction whose outcome is in doubt, by aborting it unless it has already committed."""
        try:
            await self._end_transaction(within_ms, commit=False)
        except PreconditionFailed as error:
            if type(error) is not PreconditionFailed:
                raise
            await self._end_transaction(within_ms, commit=True)  # repeating the commit only returns the next identity
        except UnknownTransaction:
            self._transaction = None
            self._is_outcome_in_doubt = False

    async def _end_transaction(self, within_ms: int, *, commit: bool) -> None:
        request = transactions_pb2.EndTransactionRequest(transaction=self._transaction, commit=commit)
        self._adopt_identity(await self._call_coordinator(rpc_methods.END_TRANSACTION, request, within_ms))
        self._is_outcome_in_doubt = False

    async def _call_coordinator[
        Request,
        Answer: (transactions_pb2.BeginTransactionResponse, transactions_pb2.EndTransactionResponse),
    ](self, method: Method[Request, Answer], request: Request, within_ms: int) -> Answer:
        """Send a request to the coordinator, with retries. All of its requests are idempotent."""
        try:
            return await self._calls.call(method, request, timeout_ms=within_ms, attempt_ms=ATTEMPT_MS)
        except FencedProducer as error:
            text = f"this client is fenced: another process or client now uses the transactional id {self.name}"
            self._loss = FencedProducer(text, field="id")
            raise with_outcome(self._loss, error.outcome) from None

    def _adopt_identity[Answer: (transactions_pb2.BeginTransactionResponse, transactions_pb2.EndTransactionResponse)](
        self, response: Answer
    ) -> None:
        """Adopt the producer id and epoch for the next transaction."""
        self._used_at = asyncio.get_running_loop().time()
        self._transaction = types_pb2.Transaction(
            id=self.name, producer_id=response.producer_id, producer_epoch=response.producer_epoch
        )
