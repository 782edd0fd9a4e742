"""The transaction coordinator. It assigns transactional ids to producers, tracks the partitions and consumer groups
(participants) of each transaction, and logs the commit or abort and delivers it to all of them.

    begin, enlist, end ──> Proposals ──> log ──applied──> response
                                            └─ decided ──> TransactionMarkers.send_markers, with retries ──> Finish

An ``end`` call returns once the decision is committed. The next transaction of the same producer starts when all
participants have applied the previous commit or abort, and its first ``enlist`` waits for that. After a failover, the
new leader finds the open and the unfinished transactions in its state and continues them. Delivering a decision twice
has no effect.

Timeouts use log time, which does not advance without a leader. So no transaction is aborted because there was no
coordinator to commit it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, field

import structlog

from raftmq.common.aligned_timers import sleep_until_aligned
from raftmq.common.auth.producer_id_ownership import NUMBER_BITS
from raftmq.common.gathering import gather_results
from raftmq.common.ids import GroupId, ProducerId, Tick
from raftmq.core.consumer_groups.types import TopicPartition
from raftmq.core.records.batch import GENERATED_ID_PREFIX
from raftmq.core.transactions import commands
from raftmq.core.transactions.commands import Change
from raftmq.core.transactions.state_machine import TransactionsMachine
from raftmq.core.transactions.transaction import EPOCH_MAX, End, State, Transaction, expect_current_producer
from raftmq.errors import NotReady, RaftmqError, UnknownTransaction
from raftmq.node.background_tasks import start_supervised
from raftmq.node.coordinator.proposal_batching import COMMAND_TIMEOUT_MS, Proposals
from raftmq.node.coordinator.transaction_markers import TransactionMarkers
from raftmq.node.io_interfaces import Clock
from raftmq.node.replica.local_replicas import LocalReplicas

_log = structlog.get_logger(__name__)

INTERVAL_S = 0.2
"""The interval between checks of open transactions, while there are any."""
FORGOTTEN_MS = 7 * 24 * 3_600_000
"""An unused transactional id is forgotten after this much log time."""
GENERATED_FORGOTTEN_MS = 3_600_000
"""An id that a client library has generated has no successor, so it is forgotten after its timeout and this time."""
FORGET_LOOK_MS = 60_000

NewId = Callable[[], Awaitable[ProducerId]]
"""A function that allocates a producer id that has never been used."""


def _encode_changes(changes: Sequence[tuple[str, Change]]) -> tuple[int, bytes]:
    command = commands.Changes(tuple(changes))
    return commands.format_version_of(command), commands.encode(command)


@dataclass(slots=True, eq=False)
class _MarkerDelivery:
    """Tracks the delivery of a commit or abort decision to the transaction's participants."""

    end: End
    is_over: asyncio.Event = field(default_factory=asyncio.Event)
    """Set once all participants have applied the commit or abort, or this node can no longer deliver it."""
    task: asyncio.Task[None] | None = None


class TransactionCoordinator:
    """Coordinates the transactional ids in those partitions of the internal transactions topic that this node leads.
    Each node has one instance.

    Every call may raise NotLeader or NoLeader, and DeadlineExceeded or LeadershipLost with an unknown outcome.
    """

    def __init__(self, replicas: LocalReplicas, ends: TransactionMarkers, new_id: NewId, clock: Clock) -> None:
        """Create the coordinator. `new_id` allocates a base producer id, to which the bits that identify the owning
        user are added later.
        """
        self._replicas = replicas
        self._ends = ends
        self._allocate_producer_id = new_id
        self._clock = clock
        self._proposals = Proposals[Change, Transaction | None](replicas, clock, _encode_changes)
        self._marker_deliveries: dict[tuple[GroupId, str], _MarkerDelivery] = {}
        self._next_id_expiry_check: dict[GroupId, Tick] = {}
        self._maintenance_tasks: dict[GroupId, asyncio.Task[None]] = {}

    def machine(self, raft_group: GroupId) -> TransactionsMachine:
        """Return the transaction state machine of `raft_group`."""
        machine = self._proposals.require_leader(raft_group).machine
        assert isinstance(machine, TransactionsMachine), f"Raft group {raft_group} is not a transaction coordinator"
        return machine

    async def linearizable_state(self, raft_group: GroupId, timeout_ms: int) -> TransactionsMachine:
        """Return the transaction state machine of `raft_group`, after a read barrier that makes the read
        linearizable.
        """
        await self._replicas.barrier(raft_group, timeout_ms)
        return self.machine(raft_group)

    def log_tick(self, raft_group: GroupId) -> int:
        """Return the log time of `raft_group` in milliseconds. Log time is a replicated clock that advances only
        while the group has a leader.
        """
        return self._proposals.require_leader(raft_group).stamp(self._clock.tick(), self._clock.wall_ms()).log_tick

    # -- calls -----------------------------------------------------------------------------------------------------

    async def begin(
        self,
        raft_group: GroupId,
        name: str,
        expected: tuple[int, int] | None,
        limit_ms: int,
        new_id: NewId,
        timeout_ms: int,
    ) -> Transaction:
        """Assign a transactional id to a new producer instance, first aborting the id's open transaction, if any.

        `limit_ms` is the timeout of its transactions, and `new_id` allocates a producer id that the calling user owns.
        Raises FencedProducer, PreconditionFailed, and NotReady if the abort takes too long.
        """
        transaction = self.machine(raft_group).transactions.get(name)
        if (
            transaction is not None
            and transaction.state is State.OPEN
            and (expected is None or transaction.is_of(*expected))
        ):
            await self._replicate_change(
                raft_group,
                name,
                commands.Abort(await self._allocate_spare_id(transaction), *(expected or ())),
                timeout_ms,
            )
        await self._wait_for_participants(raft_group, name, timeout_ms)
        spare = await new_id() if transaction is None else await self._allocate_spare_id(transaction)
        producer_id, epoch = expected or (0, 0)
        taken = await self._replicate_change(
            raft_group, name, commands.TakeOverId(limit_ms, spare, producer_id, epoch), timeout_ms
        )
        assert taken is not None, "an id that was just taken over is there"
        return taken

    async def enlist(
        self,
        raft_group: GroupId,
        name: str,
        producer: tuple[int, int],
        partitions: Sequence[TopicPartition],
        groups: Sequence[str],
        timeout_ms: int,
    ) -> None:
        """Add partitions and consumer groups to the producer's transaction, and open one if none is open. Raises
        FencedProducer or NotReady.
        """
        transaction = await self._require_transaction(raft_group, name, timeout_ms)
        if not transaction.is_of(*producer):
            # A leader that was deposed without knowing it may not have heard of the current producer.
            expect_current_producer(await self._linearizable_transaction(raft_group, name, timeout_ms), *producer)
        await self._wait_for_participants(raft_group, name, timeout_ms)
        if not _has_participants(
            await self._require_transaction(raft_group, name, timeout_ms), producer, partitions, groups
        ):
            change = commands.Enlist(*producer, tuple(partitions), tuple(groups))
            await self._replicate_change(raft_group, name, change, timeout_ms)

    async def expect_enlisted(
        self,
        raft_group: GroupId,
        name: str,
        producer: tuple[int, int],
        partitions: Sequence[TopicPartition],
        groups: Sequence[str],
        timeout_ms: int,
    ) -> None:
        """Raise FencedProducer or NotReady unless these participants belong to the open transaction.

        This uses a read barrier, because nothing else shows that a transaction that keeps its epoch has ended.
        """
        transaction = await self._linearizable_transaction(raft_group, name, timeout_ms)
        expect_current_producer(transaction, *producer)
        if not _has_participants(transaction, producer, partitions, groups):
            raise NotReady(
                "the partition or consumer group is not in an open transaction: it was never added, or the "
                "transaction ended",
                field="transaction",
            )

    async def end(
        self,
        raft_group: GroupId,
        name: str,
        producer: tuple[int, int],
        timeout_ms: int,
        *,
        commit: bool,
        keep_epoch: bool,
    ) -> Transaction:
        """Commit or abort the open transaction. Raises FencedProducer, TransactionAborted, PreconditionFailed, and
        NotReady if the previous transaction takes too long to end."""
        transaction = await self._require_transaction(raft_group, name, timeout_ms)
        if (
            transaction.ended is not None
            and transaction.is_of(*producer)
            and not transaction.ended.belongs_to(*producer)
        ):
            await self._wait_for_participants(raft_group, name, timeout_ms)
        spare = (
            ProducerId(0)
            if keep_epoch
            else await self._allocate_spare_id(await self._require_transaction(raft_group, name, timeout_ms))
        )
        change = commands.End(*producer, commit, spare, keep_epoch, keep_epoch)
        ended = await self._replicate_change(raft_group, name, change, timeout_ms)
        assert ended is not None, "an id whose transaction ends is there"
        return ended

    async def abort(self, raft_group: GroupId, name: str, timeout_ms: int) -> bool:
        """Abort the open transaction and fence its producer. Return whether one was open."""
        transaction = await self._linearizable_transaction(raft_group, name, timeout_ms)
        if transaction.state is not State.OPEN:
            return False
        change = commands.Abort(await self._allocate_spare_id(transaction), transaction.producer_id, transaction.epoch)
        await self._replicate_change(raft_group, name, change, timeout_ms)
        return True

    async def _require_transaction(self, raft_group: GroupId, name: str, timeout_ms: int) -> Transaction:
        """Return the locally applied state of a transactional id. Raises UnknownTransaction only after a read
        barrier.
        """
        return self.machine(raft_group).transactions.get(name) or await self._linearizable_transaction(
            raft_group, name, timeout_ms
        )

    async def _linearizable_transaction(self, raft_group: GroupId, name: str, timeout_ms: int) -> Transaction:
        """Return the state of a transactional id after a read barrier. Raises UnknownTransaction."""
        transaction = (await self.linearizable_state(raft_group, timeout_ms)).transactions.get(name)
        if transaction is None:
            raise UnknownTransaction(f"there is no transactional id {name}", field="transaction.id")
        return transaction

    async def _allocate_spare_id(self, transaction: Transaction) -> ProducerId:
        """Allocate a replacement producer id, owned by the same user, if the current one is close to its maximum epoch.
        Otherwise return 0.
        """
        if transaction.epoch + 3 < EPOCH_MAX:
            return ProducerId(0)
        return ProducerId(transaction.producer_id >> NUMBER_BITS << NUMBER_BITS | await self._allocate_producer_id())

    async def _replicate_change(
        self, raft_group: GroupId, name: str, change: Change, timeout_ms: int
    ) -> Transaction | None:
        after = await self._proposals.change(raft_group, name, change, timeout_ms)
        if after is not None and after.state.is_ending:
            self._start_sending_markers(raft_group, name, after)
        return after

    # -- commits and aborts ----------------------------------------------------------------------------------------

    async def _wait_for_participants(self, raft_group: GroupId, name: str, timeout_ms: int) -> None:
        """Wait until all participants have applied the last commit or abort. Raises NotReady after `timeout_ms`."""
        transaction = self.machine(raft_group).transactions.get(name)
        if transaction is None or not transaction.state.is_ending:
            return
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                await self._start_sending_markers(raft_group, name, transaction).is_over.wait()
        except TimeoutError:
            raise NotReady(
                "the previous transaction has not yet ended on all its participants", retry_after_ms=100
            ) from None

    def _start_sending_markers(self, raft_group: GroupId, name: str, transaction: Transaction) -> _MarkerDelivery:
        """Start delivering a transaction's commit or abort to its participants, unless delivery is already in
        progress.
        """
        assert transaction.ended is not None, "what is ending has an end"
        telling = self._marker_deliveries.get((raft_group, name))
        if telling is None or telling.end != transaction.ended:
            telling = self._marker_deliveries[raft_group, name] = _MarkerDelivery(transaction.ended)
            telling.task = start_supervised(
                self._send_all_markers(raft_group, name, transaction, telling), f"end-transaction-{raft_group}"
            )
        return telling

    async def _send_all_markers(
        self, raft_group: GroupId, name: str, transaction: Transaction, telling: _MarkerDelivery
    ) -> None:
        last = telling.end
        try:
            await self._ends.send_markers(
                last, self._proposals.require_leader(raft_group).node.term, transaction.partitions, transaction.groups
            )
            # Waiters resume in this pass of the loop or later, so their changes follow Finish in the log.
            telling.is_over.set()
            await self._proposals.change(
                raft_group, name, commands.MarkComplete(last.producer_id, last.epoch, last.number), COMMAND_TIMEOUT_MS
            )
        except RaftmqError as error:  # the new leader continues, or this node does at its next check
            _log.info("the end of a transaction waits", transaction=name, reason=error.reason)
        finally:
            if self._marker_deliveries.get((raft_group, name)) is telling:
                del self._marker_deliveries[raft_group, name]
            telling.is_over.set()

    def open_ms(self) -> list[int]:
        """Return how long each open transaction that this node coordinates has been open.

        A leader that was just elected reports the ages as of the last entry that it has applied.
        """
        ages_ms: list[int] = []
        for raft_group, replica in self._replicas.led_internal_groups.items():
            machine = replica.machine
            if isinstance(machine, TransactionsMachine) and machine.unsettled:
                log_tick = self.log_tick(raft_group) if replica.can_serve() else machine.log_tick
                unsettled = map(machine.transactions.__getitem__, machine.unsettled)
                ages_ms += [
                    log_tick - transaction.started_tick for transaction in unsettled if transaction.state is State.OPEN
                ]
        return ages_ms

    # -- maintenance -----------------------------------------------------------------------------------------------

    async def run(self) -> None:
        try:
            while True:
                await sleep_until_aligned(INTERVAL_S)
                self.run_maintenance()
                if not self._maintenance_tasks:
                    await self._replicas.wait_until_coordinating(TransactionsMachine)
        finally:
            for task in (
                *self._maintenance_tasks.values(),
                *(telling.task for telling in self._marker_deliveries.values()),
            ):
                if task is not None:
                    task.cancel()

    def run_maintenance(self) -> None:
        """Abort transactions that have timed out, resume delivering commits and aborts, and forget unused transactional
        ids.

        Each Raft group gets its own task, so that one without a quorum does not delay the others.
        """
        for raft_group, task in list(self._maintenance_tasks.items()):
            if task.done():
                del self._maintenance_tasks[raft_group]
                task.result()
        for raft_group, replica in sorted(self._replicas.led_internal_groups.items()):
            machine = replica.machine
            if (
                not isinstance(machine, TransactionsMachine)
                or not replica.can_serve()
                or raft_group in self._maintenance_tasks
            ):
                continue
            if due := self._due_tasks(raft_group, machine):
                self._maintenance_tasks[raft_group] = asyncio.create_task(
                    self._run_due(raft_group, due), name=f"tend-transactions-{raft_group}"
                )

    def _due_tasks(self, raft_group: GroupId, machine: TransactionsMachine) -> list[tuple[str, Awaitable[object]]]:
        due: list[tuple[str, Awaitable[object]]] = []
        log_tick = self.log_tick(raft_group) if machine.unsettled else 0
        for name in list(machine.unsettled):
            transaction = machine.transactions[name]
            if transaction.state.is_ending:
                self._start_sending_markers(raft_group, name, transaction)
            elif transaction.is_overdue(log_tick):
                _log.warning("transaction aborted", transaction=name, open_ms=log_tick - transaction.started_tick)
                due.append((name, self.abort(raft_group, name, COMMAND_TIMEOUT_MS)))
        if machine.transactions and self._clock.tick() >= self._next_id_expiry_check.get(raft_group, Tick(0)):
            self._next_id_expiry_check[raft_group] = Tick(self._clock.tick() + FORGET_LOOK_MS)
            log_tick = self.log_tick(raft_group)
            due += [
                (name, self._replicate_change(raft_group, name, commands.ExpireId(before), COMMAND_TIMEOUT_MS))
                for name, transaction in machine.transactions.items()
                if transaction.used_tick <= (before := log_tick - _kept_ms(name, transaction))
                and name not in machine.unsettled
            ]
        return due

    async def _run_due(self, raft_group: GroupId, due: list[tuple[str, Awaitable[object]]]) -> None:
        """Run the maintenance tasks in `due`. A task that fails is retried at the next check."""
        answers = await gather_results((doing for _, doing in due))
        for (name, _), answer in zip(due, answers, strict=True):
            if isinstance(answer, RaftmqError):
                _log.info(
                    "a transaction waits for its coordinator", group=raft_group, transaction=name, reason=answer.reason
                )


def _kept_ms(name: str, transaction: Transaction) -> int:
    """Return how long an unused id is kept. The coordinator hears of a transaction only with its first record."""
    return transaction.timeout_ms + GENERATED_FORGOTTEN_MS if name.startswith(GENERATED_ID_PREFIX) else FORGOTTEN_MS


def _has_participants(
    transaction: Transaction, producer: tuple[int, int], partitions: Iterable[TopicPartition], groups: Iterable[str]
) -> bool:
    """Return whether all these participants already belong to the producer's open transaction."""
    return (
        transaction.state is State.OPEN
        and transaction.is_of(*producer)
        and transaction.partitions.issuperset(partitions)
        and transaction.groups.issuperset(groups)
    )
