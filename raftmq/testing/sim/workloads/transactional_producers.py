"""Processes that write in transactions through raw gRPC stubs, to any node and with retries.

They are killed, paused and restarted under the same id, and two of them may compete for one id. They behave like a
careful application, with two exceptions: some repeat calls that were answered, and some try to abort after a commit
request got no response.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from random import Random
from typing import TYPE_CHECKING, Any

from raftmq.client.net import protobuf_conversion
from raftmq.client.types import Acks, RecordReceipt
from raftmq.common import rpc_methods
from raftmq.common.ids import NodeId
from raftmq.common.rpc import AnyMethod
from raftmq.core.records.batch import FLAG_TRANSACTIONAL, make_batch
from raftmq.errors import (
    FencedProducer,
    NotFound,
    NotReady,
    Outcome,
    PreconditionFailed,
    RaftmqError,
    TransactionAborted,
    UnknownTransaction,
    with_outcome,
)
from raftmq.testing.sim.models.client_history import ClientTransaction, Partition
from raftmq.testing.sim.models.transaction_history import TakeoverAttempt
from raftmq.testing.sim.scenarios.transaction_scenario import ORDERS, ProducerLifetime, TransactionPlan
from raftmq.testing.sim.world.client import SimChannel
from raftmq.v1 import broker_pb2, transactions_pb2, types_pb2

if TYPE_CHECKING:
    from raftmq.testing.sim.workloads.transaction_workload import TransactionWorkload
    from raftmq.testing.sim.world.cluster import SimCluster

TIMEOUT_S = 3.0
"""The timeout of one call including its retries. There is no timeout at the end of the run."""


class CallTimedOut(Exception):
    """A call got no response in time, so its outcome is unknown."""


class User:
    """One process that writes under a transactional id."""

    def __init__(self, run: TransactionWorkload, life: ProducerLifetime, name: str) -> None:
        self.life = life
        self.name = name
        self.is_leaving = False
        self._workload = run
        self._plan: TransactionPlan = run.plan
        self._cluster: SimCluster = run.cluster
        self._history = run.history
        self.process = run.cluster.client_process(name)
        self._channels = [SimChannel(run.cluster.network, self.process, NodeId(node)) for node in run.cluster.nodes]
        self._rng = Random(f"user {name} {run.cluster.plan.seed}")
        self._partitions = run.cluster.plan.topics[ORDERS]
        self._record_count = 0
        self._next_sequences: dict[int, int] = {}
        """The next sequence number of each partition in the current epoch."""
        self._enlisted_partitions: set[int] = set()
        self._is_epoch_state_known = True
        """Whether every call of the current epoch, other than writes, got a response."""
        self._in_doubt_partitions: set[int] = set()
        """Partitions at which a write of this epoch may still arrive, so that no other transaction may use them."""
        self._replayable_calls: list[tuple[AnyMethod, Any]] = []
        """Earlier calls, which may be replayed at any time."""
        self._takeover_attempt: TakeoverAttempt | None = None
        self._opened = 0
        """When the last transaction began, in microseconds of global virtual time."""
        self._lifetime_task: asyncio.Task[None] | None = None

    @property
    def is_alive(self) -> bool:
        return self.process.is_alive and self._lifetime_task is not None and not self._lifetime_task.done()

    def start(self) -> None:
        self._lifetime_task = self._cluster.spawn(self.process, self._run_lifetime())

    def leave(self) -> None:
        """Ask the process to finish. Must be called on its loop."""
        self.is_leaving = True

    # -- life --------------------------------------------------------------------------------------------------------

    async def _run_lifetime(self) -> None:
        before: types_pb2.Transaction | None = None
        while not self.is_leaving:
            try:
                transaction = await self._take_over_transactional_id(before)
                while not self.is_leaving:
                    before = transaction
                    transaction = await self._run_transaction(transaction)
                    await self._replay_request()
                    await asyncio.sleep(self._rng.expovariate(1.0) * self._plan.pause_ms / 1000)
            except FencedProducer as error:
                self._history.counts["users fenced"] += 1
                self._check_fencing_explained(error)
                if before is not None:
                    await self._act_as_zombie(before)
                before = None
                if not self.life.fights:
                    return
            except CallTimedOut:
                self._history.counts["users out of patience"] += 1
            except RaftmqError as error:
                self._history.counts[f"users {error.reason}"] += 1
            await asyncio.sleep(self._rng.uniform(0.01, 0.1))

    async def visit(self) -> None:
        """Commit one transaction with a record in every partition."""
        while True:
            try:
                transaction = await self._take_over_transactional_id(None)
                unit = self._record_transaction_start(transaction)
                for partition in range(self._partitions):
                    await self._write(unit, transaction, partition)
                await self._end_transaction(unit, transaction, commit=True)
            except CallTimedOut:
                continue
            return

    async def _act_as_zombie(self, transaction: types_pb2.Transaction) -> None:
        """Keep using a transaction after being fenced, as a zombie does."""
        self._replayable_calls.clear()
        for _ in range(self._rng.choice((0, 1, 2))):
            unit = self._record_transaction_start(transaction, ", fenced")
            with suppress(CallTimedOut, RaftmqError):  # some partitions may not have been notified yet
                await self._write(unit, transaction, self._rng.randrange(self._partitions))
                self._history.counts["writes after a fence"] += 1
            with suppress(CallTimedOut, RaftmqError):
                await self._end_transaction(unit, transaction, commit=True)
                raise AssertionError(f"T3 fencing: {unit.name} was committed although its producer was fenced")

    async def _replay_request(self) -> None:
        """Replay an earlier request, as if it had been delayed."""
        if self._replayable_calls and self._rng.random() < self._plan.repeats:
            method, request = self._rng.choice(self._replayable_calls)
            answer = await self._repeat_call(method, request)
            if isinstance(answer, transactions_pb2.EndTransactionResponse):
                self._history.note_producer_id(self.name, self.life.id, answer.producer_id, answer.producer_epoch)

    async def _take_over_transactional_id(self, before: types_pb2.Transaction | None) -> types_pb2.Transaction:
        """Take over the transactional id.

        With `before`, most requests name that transaction's producer id and epoch, and then succeed only if no other
        process has taken over since.
        """
        request = transactions_pb2.BeginTransactionRequest(id=self.life.id)
        request.timeout.FromMilliseconds(self._plan.limit_ms)
        if before is not None and self._rng.random() < 0.7:
            request.producer_id, request.producer_epoch = before.producer_id, before.producer_epoch
        claim = self._history.note_takeover_started(self.life.id)
        self._is_epoch_state_known = True
        if self._takeover_attempt is not None and request.producer_id:
            claim.invoked = self._takeover_attempt.invoked  # it keeps its producer id
        self._takeover_attempt = claim
        answer = await self._call_any_node(rpc_methods.BEGIN_TRANSACTION, request)
        # With a producer id, the coordinator would recognize a repeated call.
        self._takeover_attempt.may_come_again = not self._is_epoch_state_known and not request.producer_id
        self._history.note_takeover_done(self._takeover_attempt, self.name, answer.producer_id, answer.producer_epoch)
        return self._begin_next_transaction(answer)

    def _check_fencing_explained(self, error: FencedProducer) -> None:
        """Check that a FencedProducer error is explained by a timeout or by a takeover of the transactional id."""
        took_ms = (self._cluster.agenda.now - self._opened) / 1000
        if self._takeover_attempt is not None and took_ms < self._plan.limit_ms / 2 and self._workload.is_timely:
            self._history.check_fencing(self._takeover_attempt, self.name, error)

    def _begin_next_transaction(self, answer: Any) -> types_pb2.Transaction:
        """Start a new transaction with the producer id and epoch from the coordinator's response, and return it."""
        self._history.note_producer_id(self.name, self.life.id, answer.producer_id, answer.producer_epoch)
        self._next_sequences = {}
        self._enlisted_partitions = set()
        self._is_epoch_state_known = True
        self._in_doubt_partitions = set()
        return types_pb2.Transaction(
            id=self.life.id,
            producer_id=answer.producer_id,
            producer_epoch=answer.producer_epoch,
            enlisted=self.life.keeps_epoch,
        )

    # -- one transaction ---------------------------------------------------------------------------------------------

    def _record_transaction_start(self, transaction: types_pb2.Transaction, how: str = "") -> ClientTransaction:
        name = f"{self.life.id} of {self.name}{how}"
        self._opened = self._cluster.agenda.now
        return self._history.begin_transaction(name, transaction.producer_id, transaction.producer_epoch)

    async def _run_transaction(self, transaction: types_pb2.Transaction) -> types_pb2.Transaction:
        """Run one transaction and return the next. Raises the errors after which an application must reinitialize."""
        rng = self._rng
        plan = self._plan
        unit = self._record_transaction_start(transaction)
        within = [partition for partition in range(self._partitions) if partition not in self._in_doubt_partitions]
        try:
            for _ in range(rng.randint(0, plan.writes) if within else 0):
                partitions = rng.sample(within, rng.choice((1, 1, min(2, len(within)))))
                await _gather_all([self._write(unit, transaction, partition) for partition in partitions])
            await self._add_other_work(unit, transaction, within)
            if rng.random() < 0.05:
                await asyncio.sleep(plan.limit_ms * rng.uniform(0.5, 1.5) / 1000)
        except FencedProducer:
            raise
        except (CallTimedOut, RaftmqError) as error:
            if rng.random() < 0.3 or (self.life.keeps_epoch and not self._enlisted_partitions):
                raise  # an open transaction is aborted when the id is taken over
            # Some clients ignore the failure, so their unacknowledged records may or may not be stored.
            return await self._end_transaction(
                unit, transaction, commit=isinstance(error, CallTimedOut) and rng.random() < 0.3
            )
        if self.life.keeps_epoch and not self._enlisted_partitions:
            if not within:
                raise CallTimedOut
            return transaction  # in the older protocol, there is nothing to end
        return await self._end_transaction(unit, transaction, commit=rng.random() < plan.commits)

    async def _add_other_work(
        self, unit: ClientTransaction, transaction: types_pb2.Transaction, within: list[int]
    ) -> None:
        """Add work other than records to the transaction. Subclasses override this."""

    async def _write(self, unit: ClientTransaction, transaction: types_pb2.Transaction, partition: int) -> None:
        """Write one batch with a sequence number, or plain records with or without an id."""
        rng = self._rng
        count = self._rng.choice((1, 1, 2))
        place = Partition(ORDERS, partition)
        values = [self._next_record_value() for _ in range(count)]
        request = broker_pb2.ProduceRequest(topic=ORDERS, partition=partition, transaction=transaction)
        request.acks = rng.choice((types_pb2.ACKS_ALL, types_pb2.ACKS_QUORUM))
        records = [types_pb2.Record(value=value) for value in values]
        form = "batch" if self.life.keeps_epoch else rng.choice(("batch", "batch", "named", "plain"))
        if form == "batch":
            sequence = self._next_sequences.get(partition, 0)
            self._next_sequences[partition] = sequence + count
            request.batch.CopyFrom(
                make_batch(
                    records,
                    producer_id=transaction.producer_id,
                    producer_epoch=transaction.producer_epoch,
                    first_sequence=sequence,
                )
            )
            request.batch.header.flags = FLAG_TRANSACTIONAL
        else:
            request.records.extend(records)
            request.message_id = values[0].decode() if form == "named" else ""
        oracle = self._cluster.checker.oracle
        client = f"{unit.name} {form}" if form == "batch" else ""
        sends = [oracle.begin_send(value, place, Acks.ALL, client) for value in values]
        places = [self._history.begin_send(unit, send) for send in sends]
        if self.life.keeps_epoch and partition not in self._enlisted_partitions:
            await self._enlist_partition(transaction, partition)
        again = form != "plain"
        if again:
            self._remember_for_replay(rpc_methods.PRODUCE, request)
        answer = await self._call_any_node(rpc_methods.PRODUCE, request, again=again, partition=partition)
        if again and rng.random() < self._plan.repeats:
            await self._repeat_call(rpc_methods.PRODUCE, request, partition=partition)
        receipt = protobuf_conversion.receipt(answer.receipt, latency_us=0, attempts=1)
        for position, at in enumerate(places):
            self._history.note_send_acknowledged(unit, at, RecordReceipt(receipt, position))

    def _next_record_value(self) -> bytes:
        self._record_count += 1
        return f"{self.name}:{self._record_count}".encode() + b"." * self._rng.choice((0, 0, 0, 200))

    async def _enlist_partition(self, transaction: types_pb2.Transaction, partition: int) -> None:
        request = transactions_pb2.EnlistRequest()
        request.transaction.CopyFrom(transaction)
        request.transaction.enlisted = False
        request.partitions.add(topic=ORDERS, partition=partition)
        await self._call_any_node(rpc_methods.ENLIST, request)
        self._enlisted_partitions.add(partition)

    # -- its end -----------------------------------------------------------------------------------------------------

    async def _end_transaction(
        self, unit: ClientTransaction, transaction: types_pb2.Transaction, *, commit: bool
    ) -> types_pb2.Transaction:
        """End the transaction and return the next. Raises the errors after which an application must reinitialize."""
        keeps = self.life.keeps_epoch and self._is_epoch_state_known
        request = transactions_pb2.EndTransactionRequest(transaction=transaction, commit=commit, keep_epoch=keeps)
        if commit:
            self._history.begin_commit(unit)
        self._remember_for_replay(rpc_methods.END_TRANSACTION, request)
        try:
            answer = await self._call_any_node(rpc_methods.END_TRANSACTION, request)
        except TransactionAborted:
            self._history.note_aborted(unit)
            raise
        except FencedProducer as error:
            if error.outcome is Outcome.NOT_APPLIED:
                self._history.note_aborted(unit)
            raise
        except CallTimedOut:
            if not commit or self._rng.random() < 0.5:
                raise
            return await self._abort_after_commit(unit, request)
        (self._history.note_committed if commit else self._history.note_aborted)(unit)
        if self._rng.random() < self._plan.repeats:
            again = await self._repeat_call(rpc_methods.END_TRANSACTION, request)
            if again is not None:
                self._history.note_producer_id(self.name, self.life.id, again.producer_id, again.producer_epoch)
        if not keeps:
            return self._begin_next_transaction(answer)
        if not commit and answer.producer_epoch != transaction.producer_epoch:
            # Otherwise the next transaction would get this error, although it did not time out itself.
            raise FencedProducer("the coordinator had already aborted the transaction")
        if not self._is_epoch_state_known:
            raise NotReady("an unanswered call may still be applied, so a new producer epoch is required")
        self._enlisted_partitions = set()
        return transaction

    async def _abort_after_commit(
        self, unit: ClientTransaction, request: transactions_pb2.EndTransactionRequest
    ) -> types_pb2.Transaction:
        """Try to abort a transaction after an unconfirmed commit, which may already have taken effect."""
        self._history.counts["ends reversed"] += 1
        request = transactions_pb2.EndTransactionRequest(transaction=request.transaction)
        try:
            answer = await self._call_any_node(rpc_methods.END_TRANSACTION, request)
        except FencedProducer:
            raise
        except PreconditionFailed:
            self._history.note_committed(unit)
            raise
        self._history.note_aborted(unit)
        return self._begin_next_transaction(answer)

    def _remember_for_replay(self, method: AnyMethod, request: Any) -> None:
        if not self.life.keeps_epoch:
            self._replayable_calls = [*self._replayable_calls[-9:], (method, request)]

    # -- calls -------------------------------------------------------------------------------------------------------

    def _note_in_doubt(self, partition: int | None) -> None:
        """Record that a call got no response and may be applied later. `partition` is set if the call was a write."""
        if partition is None:
            self._is_epoch_state_known = False
        else:
            self._in_doubt_partitions.add(partition)

    async def _call_any_node(
        self, method: AnyMethod, request: Any, *, again: bool = True, partition: int | None = None
    ) -> Any:
        """Call random nodes until one responds. If `again` is true, a call without a response may be retried.

        Raises the error of a rejection, with the combined outcome of all attempts, or CallTimedOut.
        """
        is_doubtful = False
        began = asyncio.get_running_loop().time()
        while True:
            node = self._rng.choice(self._channels)
            try:
                return await node.call(method, request, timeout_ms=self._plan.timeout_ms)
            except RaftmqError as error:
                self._history.counts[f"transactions: {error.reason}"] += 1
                is_doubtful |= error.outcome is not Outcome.NOT_APPLIED
                if is_doubtful:
                    self._note_in_doubt(partition)
                if isinstance(error, UnknownTransaction) or not (error.retriable or isinstance(error, NotFound)):
                    raise with_outcome(error, Outcome.UNKNOWN if is_doubtful else error.outcome) from None
                if is_doubtful and not again:
                    raise CallTimedOut from None
            if asyncio.get_running_loop().time() - began > TIMEOUT_S and not self._workload.is_over:
                raise CallTimedOut
            await asyncio.sleep(self._rng.uniform(0.002, 0.05))

    async def _repeat_call(self, method: AnyMethod, request: Any, partition: int | None = None) -> Any:
        """Repeat a call as if its response had been lost. Returns None on any failure."""
        self._history.counts["calls of transactions repeated"] += 1
        node = self._rng.choice(self._channels)
        try:
            return await node.call(method, request, timeout_ms=self._plan.timeout_ms)
        except RaftmqError as error:
            if error.outcome is not Outcome.NOT_APPLIED:
                self._note_in_doubt(partition)
            return None


async def _gather_all(works: list[Awaitable[None]]) -> None:
    """Wait for all calls to finish, and then raise the first error, if any."""
    ended = await asyncio.gather(*works, return_exceptions=True)
    for error in ended:
        if isinstance(error, BaseException):
            raise error
