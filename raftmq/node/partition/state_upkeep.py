"""A background task that keeps the state of a node's partitions compact, and counts it against the memory limit."""

from __future__ import annotations

import asyncio

from raftmq.common.aligned_timers import sleep_until_aligned
from raftmq.common.ids import GroupId
from raftmq.core.partition import commands
from raftmq.core.partition.message_id_pages import PAGE_IDS
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.raft.errors import RaftError
from raftmq.errors import RaftmqError
from raftmq.node.io_interfaces import Clock
from raftmq.node.replica.log import Proposal
from raftmq.node.replica.manager import ReplicaManager
from raftmq.node.scheduling.memory_budget import MemoryBudget

INTERVAL_S = 1.0
AT_ONCE = 2
"""Maximum number of commands in flight. Each may cost every replica some tens of milliseconds."""
PAUSE_S = 0.02
"""The pause between two commands for one partition."""


class StateUpkeep:
    """Proposes a ``PageCommand`` for as long as a partition that this node leads needs one, and sums the memory of all
    partitions' state.

    Message ids, producers and processed keys expire only when an entry is applied. A node at its memory limit rejects
    the requests that would bring one, so the leader then proposes ticks instead.
    """

    def __init__(self, replicas: ReplicaManager, budget: MemoryBudget, clock: Clock) -> None:
        self.paged_from = PAGE_IDS
        """The number of ids or dead letters at which a partition begins to use pages. Simulations lower it."""
        self._replicas = replicas
        self._memory_budget = budget
        self._clock = clock
        self._sizes: dict[GroupId, int] = {}
        self._has_run = False
        self._waiting_partitions: dict[GroupId, None] = {}
        """The partitions that may need a command, in order of arrival."""
        self._in_flight: set[GroupId] = set()

    async def run(self) -> None:
        """Run every second until cancelled."""
        while True:
            await sleep_until_aligned(INTERVAL_S)
            self.run_once()

    def run_once(self) -> None:
        """Visit the partitions that have changed, or all in the first run and while the memory is full."""
        flusher = self._replicas.flusher
        changed = flusher.changed_states
        flusher.changed_states = set()
        if not self._has_run or self._memory_budget.is_full:
            self._has_run = True
            changed.update(self._replicas.groups)
        for group_id in sorted(changed):
            self._memory_budget.state_bytes -= self._sizes.pop(group_id, 0)
            replica = self._replicas.group(group_id)
            if replica is not None and isinstance(replica.machine, PartitionMachine):
                self._sizes[group_id] = size = replica.machine.memory_bytes
                self._memory_budget.state_bytes += size
                if replica.leadership is not None:
                    self._waiting_partitions[group_id] = None
        self._propose_next()

    def _propose_next(self) -> None:
        for group_id in list(self._waiting_partitions):
            if len(self._in_flight) >= AT_ONCE:
                return
            del self._waiting_partitions[group_id]
            if group_id not in self._in_flight:
                self._propose_page_command(group_id)

    def _propose_page_command(self, group_id: GroupId) -> None:
        replica = self._replicas.led_replicas.get(group_id)
        if replica is None or not replica.can_serve() or not isinstance(machine := replica.machine, PartitionMachine):
            return
        stamp = replica.stamp(self._clock.tick(), self._clock.wall_ms())
        command: commands.PartitionCommand
        if machine.needs_paging(self.paged_from):
            command = commands.PageStateCommand()
        elif self._memory_budget.is_full and machine.has_expired_state(*stamp):
            command = commands.TickCommand()
        else:
            return

        def on_done(answer: object) -> None:
            asyncio.get_running_loop().call_later(
                PAUSE_S, self._on_step_done, group_id, not isinstance(answer, RaftmqError)
            )

        draft = Proposal(commands.required_entry_version(command), 0, commands.encode(command), stamp=stamp)
        try:
            replica.propose_command(draft, on_done)
        except RaftError:
            self._replicas.flusher.changed_states.add(group_id)  # retry in the next run
            return
        self._in_flight.add(group_id)
        self._replicas.touch(group_id)

    def _on_step_done(self, group_id: GroupId, is_applied: bool) -> None:
        self._in_flight.discard(group_id)
        if is_applied:
            self._waiting_partitions[group_id] = None
        self._propose_next()
