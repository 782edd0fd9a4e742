"""Periodically appends an entry with the current time on the log's monotonic clock (the log tick) to an idle log, so
that pending timers make progress across restarts.

A new leader knows how long its predecessor led only from what its own process has seen (``log.LogEnd.start_term``). A
process that has just started has seen nothing, and the only replica of a group is always in that position. So a leader
with pending timers appends a *clock checkpoint*, an entry that changes nothing but the log tick:

- before it hands over leadership, because its successor may have just restarted;
- in the first term that its process leads, whenever that term has become twice as long as the log shows. So if a
  change of leader loses time, about half of the following term is recorded: repeated restarts can slow a timer down,
  but cannot stop it. The number of checkpoints grows with the logarithm of the term's length: a leader that has led
  for a day writes the next one a day later.

A log without pending timers gets no checkpoints. The expiry of producers and of transactional ids does not count as a
timer here: it only frees memory, and an idle log adds neither.
"""

from __future__ import annotations

from raftmq.core.consumer_groups.state_machine import GroupsMachine
from raftmq.core.partition import commands
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.records.state_machine import StateMachine
from raftmq.core.transactions.state_machine import TransactionsMachine
from raftmq.node.replica.log import Proposal, Stamp
from raftmq.node.replica.replica import Replica

UNRECORDED_MIN_MS = 1_000
"""No checkpoint is written while less than this time is missing from the log."""


def clock_checkpoint_proposal(stamp: Stamp) -> Proposal:
    """Return a proposal for a log entry that only records the current time, so that the state machine's timers
    advance."""
    return Proposal(commands.VERSION, 0, commands.encode(commands.TickCommand()), stamp=stamp)


def is_checkpoint_due(replica: Replica, log_tick: int, *, hands_over: bool) -> bool:
    """Return whether the leader should append an entry that only records the current time on the log's monotonic clock
    (`log_tick`), so that pending timers keep their progress after a restart or a leader change.
    """
    machine = replica.machine
    since = machine.log_tick if hands_over else replica.tick_checkpoints_from
    return (
        since is not None
        and log_tick - machine.log_tick >= max(UNRECORDED_MIN_MS, machine.log_tick - since)
        and machine.applied_index == replica.node.last_index
        and has_timers(machine)
    )


def has_timers(machine: StateMachine) -> bool:
    """Return whether the state machine has pending timers, such as lease or transaction timeouts, which advance with
    the timestamps of log entries.
    """
    match machine:
        case PartitionMachine():
            return machine.queues.next_deadlines().log_tick is not None or any(map(len, machine.id_tables))
        case TransactionsMachine():
            return bool(machine.unsettled)
        case GroupsMachine():
            return any(group.resting_since for group in machine.groups.values())
        case _:
            return False
