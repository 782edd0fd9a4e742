"""Entries that are appended to the logs of a backup, so that they fit the cluster that is restored from it.

Every open transaction is ended in each participant, as ``transaction_outcomes`` has decided. Coordinators abort the
transactions that they have not decided, because a client could otherwise commit the rest of one. Consumer groups lose
their members.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace

from raftmq.common.ids import LogIndex, Offset, ProducerId, Term
from raftmq.core.consumer_groups import commands as groups
from raftmq.core.consumer_groups.state_machine import GroupsMachine
from raftmq.core.consumer_groups.types import TopicPartition
from raftmq.core.metadata.image import TopicRecord
from raftmq.core.partition import commands as partitions
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.batch import transaction_marker
from raftmq.core.records.log_entry import LogEntry, build_entry
from raftmq.core.state_machine_factory import LogMachine
from raftmq.core.transactions import commands as transactions
from raftmq.core.transactions.state_machine import TransactionsMachine
from raftmq.core.transactions.transaction import EPOCH_MAX, State
from raftmq.node.backup.transaction_outcomes import Outcomes

CHANGES_AT_ONCE = 100
"""Maximum number of changes in one log entry of a coordinator."""
_ABORT_ALL = Outcomes()


class LogAppender:
    """Appends entries to a restored log, in a new Raft term. They reuse the timestamps of the log's last entry, `end`,
    so that every host writes identical entries.
    """

    def __init__(self, end: LogEntry) -> None:
        self.end = end
        self.added: list[LogEntry] = []
        self._term = Term(end.term + 1)

    def add(self, kind: EntryKind, version: int, body: bytes, payload: bytes = b"", count: int = 0) -> LogEntry:
        """Append an entry, filling in its offset and the running checksum of the log. `payload` holds `count`
        records.
        """
        end = self.end
        self.end = build_entry(
            previous_chain=end.chain,
            index=LogIndex(end.index + 1),
            term=self._term,
            kind=kind,
            version=version,
            base_offset=end.next_offset,
            count=count,
            log_tick=end.log_tick,
            wall_ms=end.wall_ms,
            inline=body,
            payload=payload,
        )
        self.added.append(self.end)
        return self.end


def adapt_log_to_new_cluster(
    log: LogAppender,
    machine: LogMachine,
    ends: Mapping[TopicPartition, Offset],
    outcomes: Outcomes = _ABORT_ALL,
    key: TopicPartition | None = None,
) -> None:
    """Append the entries that adapt the restored log of partition `key` to the new cluster, for example by ending open
    transactions. `machine` is the partition's state, and is not modified. `ends` has the end offset of each restored
    partition.
    """
    match machine:
        case GroupsMachine():
            for command in adapt_consumer_groups(machine, ends, outcomes):
                log.add(EntryKind.COMMAND, groups.required_entry_version(command), groups.encode(command))
        case TransactionsMachine():
            changes = list(_transaction_reset_changes(machine, outcomes))
            for first in range(0, len(changes), CHANGES_AT_ONCE):
                batch = transactions.Changes(tuple(changes[first : first + CHANGES_AT_ONCE]))
                log.add(EntryKind.COMMAND, transactions.format_version_of(batch), transactions.encode(batch))
        case PartitionMachine():
            for producer_id, producer in sorted(machine.producers, key=lambda item: item[0]):
                if producer.transaction is not None:
                    commit = None if key is None else outcomes.commits.get((key, producer_id))
                    epoch, number = commit or (producer.epoch, 0)
                    end = transaction_marker(producer_id, epoch, 0, log.end.wall_ms, commit=bool(commit), number=number)
                    log.add(EntryKind.DATA, end.version, end.header_bytes, end.payload, end.count)


def promote_if_topic_writable(log: LogAppender, machine: LogMachine, topic: TopicRecord) -> None:
    """Let a demoted partition accept writes if its topic is writable. A backup reads the metadata last, so the topic
    may have been promoted after the partition was read.
    """
    if isinstance(machine, PartitionMachine) and machine.mirror.is_demoted and not topic.mirror_source:
        fence = partitions.FenceMirrorCommand(topic.mirror_epoch)
        log.add(EntryKind.COMMAND, partitions.required_entry_version(fence), partitions.encode(fence))


def reset_tiering_manifest(log: LogAppender, machine: LogMachine, raft_start: LogIndex) -> None:
    """Make a tiered partition forget the old cluster's objects. Its restored log, from `raft_start` on, has all their
    readable records, and the new cluster uploads them to its own folder.
    """
    if isinstance(machine, PartitionMachine) and machine.manifest.next_index:
        reset = partitions.ResetManifestCommand(raft_start)
        log.add(EntryKind.COMMAND, partitions.required_entry_version(reset), partitions.encode(reset))


def _transaction_reset_changes(
    machine: TransactionsMachine, outcomes: Outcomes
) -> Iterator[tuple[str, transactions.Change]]:
    """Yield the commands that reset a restored transaction coordinator: abort open transactions, and forget each
    transactional id whose state disagrees with its participants.

    The next user of a forgotten id gets a new producer id. An id in its last epoch cannot be aborted without a new
    producer id, and is forgotten too.

    Producers that keep their epoch from one transaction to the next are fenced. One that outlives the restore could
    otherwise commit the rest of a transaction that it began in the old cluster, after the backup."""
    for name, row in sorted(machine.transactions.items()):
        is_open = row.state is State.OPEN
        end = row.ended
        keeps_epoch = not is_open and end is not None and end.belongs_to(row.producer_id, row.epoch)
        is_forgotten = name in outcomes.outdated or ((is_open or keeps_epoch) and row.epoch + 1 >= EPOCH_MAX)
        if is_open:
            yield name, transactions.Abort(ProducerId(0))
            if is_forgotten:
                yield name, transactions.MarkComplete(row.producer_id, row.epoch)
        elif end is not None and row.state.is_ending and (is_forgotten or keeps_epoch):
            yield (
                name,
                transactions.MarkComplete(end.producer_id, end.epoch, end.number),
            )  # The restore writes the markers.
        if is_forgotten:
            yield name, transactions.ExpireId(machine.log_tick)
        elif keeps_epoch:
            yield name, transactions.TakeOverId(row.timeout_ms, ProducerId(0))


def adapt_consumer_groups(
    machine: GroupsMachine, ends: Mapping[TopicPartition, Offset], outcomes: Outcomes = _ABORT_ALL
) -> Iterator[groups.Changes]:
    """Yield the commands that adapt the consumer groups in `machine` to the new cluster. They end open transactions.
    They remove all members, which would otherwise keep their partitions until they expire. They also lower offsets that
    are beyond `ends`, the ends of the restored partitions, as consumers would otherwise skip the next records."""
    changes: list[tuple[str, groups.Change]] = []
    offsets = {
        name: {key: committed.position for key, committed in group.offsets.items()}
        for name, group in machine.groups.items()
    }
    for (name, producer_id), producer in sorted(machine.producers.items(), key=lambda item: item[0]):
        if name not in machine.groups or not (pending := machine.groups[name].pending.for_producer(producer_id)):
            continue
        commit = outcomes.commits.get((name, producer_id))
        epoch, number = commit or (producer.epoch, 0)
        changes.append((name, groups.EndTransaction(producer_id, epoch, bool(commit), epoch > producer.epoch, number)))
        for key, position in pending.items() if commit else ():
            offsets[name][key] = max(position, offsets[name].get(key, position), key=lambda position: position.offset)
    for name, group in sorted(machine.groups.items()):
        changes += [
            (name, groups.ExpireMember(member_id, "the cluster was restored")) for member_id in sorted(group.members)
        ]
        ahead = tuple(
            (key, replace(position, offset=ends[key]))
            for key, position in sorted(offsets[name].items())
            if key in ends and position.offset > ends[key]
        )
        if ahead:
            changes.append((name, groups.SetOffsets(ahead)))
    for first in range(0, len(changes), CHANGES_AT_ONCE):
        yield groups.Changes(tuple(changes[first : first + CHANGES_AT_ONCE]))
