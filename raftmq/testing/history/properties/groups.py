"""Checks consumer groups, their members and their committed offsets (properties O1 to O5)."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise
from operator import attrgetter
from typing import NamedTuple

from raftmq.testing.history.history import NOTHING, Commit, FinalLog, Group, History, Outcome, PartitionOwnership
from raftmq.testing.history.properties.check_result import Findings, format_seconds


class _KnownCommittedOffset(NamedTuple):
    """An offset that was the committed offset at some time between `invoked` and `returned`."""

    invoked: int
    returned: int
    offset: int
    how: str


def _partitions(history: History) -> Iterator[tuple[Group, str]]:
    for group in history.groups.values():
        for partition in group.partitions:
            yield group, partition


def _highest_known_offsets_before[Fact: (Commit, _KnownCommittedOffset)](
    times: Iterable[int], facts: Iterable[Fact], rank: Callable[[Fact], int]
) -> Iterator[Fact | None]:
    """For each of the ascending `times`, yield the offset commit or offset fetch with the highest `rank` among those
    that returned before it, or None."""
    by_return = deque(sorted(facts, key=attrgetter("returned")))
    highest = None
    for time in times:
        while by_return and by_return[0].returned < time:
            fact = by_return.popleft()
            if highest is None or rank(fact) > rank(highest):
                highest = fact
        yield highest


def group_offsets(history: History) -> Findings:
    """O1. Reading the committed offset of a partition never gives a stale or invented value.

    A read returns the offset of a commit that was not certainly rejected, and at least the highest offset accepted
    before the read. It returns nothing only if nothing was accepted. Reads are compared with commits by time alone,
    which is weaker than a linearizability search but sufficient for offsets that only grow.
    """
    findings = Findings()
    for group, partition in _partitions(history):
        by_offset: dict[int, list[Commit]] = {}
        for commit in group.commits_of(partition, Outcome.OK, Outcome.INFO):
            by_offset.setdefault(commit.offset, []).append(commit)
        reads = sorted(group.reads_of(partition), key=lambda read: read[0].invoked)
        accepted = group.commits_of(partition, Outcome.OK)
        before = _highest_known_offsets_before([read.invoked for read, _ in reads], accepted, attrgetter("offset"))
        for (read, offset), highest in zip(reads, before, strict=True):
            findings.examined += 1
            answer = (
                f"{group.name}, {partition}: a read of the committed offset at {format_seconds(read.invoked)} returned"
            )
            if offset == NOTHING:
                if highest is not None:
                    findings.add(f"{answer} nothing, although offset {highest.offset} had been committed")
            elif not any(commit.invoked < read.returned for commit in by_offset.get(offset, [])):
                findings.add(f"{answer} {offset}, which was never committed")
            elif highest is not None and offset < highest.offset:
                findings.add(
                    f"{answer} {offset}, although offset {highest.offset} had been committed at "
                    f"{format_seconds(highest.returned)}"
                )
    return findings


def group_progress(history: History) -> Findings:
    """O2. Committed offsets never decrease unless they are reset.

    Every offset that is read or accepted is at least as high as those read or accepted before the request. Concurrent
    commits may take effect in any order, and later requests are compared with the highest of them.
    """
    findings = Findings()
    for group, partition in _partitions(history):
        facts = [
            _KnownCommittedOffset(read.invoked, read.returned, offset, "read")
            for read, offset in group.reads_of(partition)
        ]
        accepted = group.commits_of(partition, Outcome.OK)
        facts += [
            _KnownCommittedOffset(commit.invoked, commit.returned, commit.offset, "committed") for commit in accepted
        ]
        facts.sort()
        before = _highest_known_offsets_before([fact.invoked for fact in facts], facts, attrgetter("offset"))
        for fact, highest in zip(facts, before, strict=True):
            findings.examined += 1
            if highest is not None and fact.offset < highest.offset:
                findings.add(
                    f"{group.name}, {partition}: offset {fact.offset} was {fact.how} at "
                    f"{format_seconds(fact.invoked)}, after offset {highest.offset} was {highest.how} at "
                    f"{format_seconds(highest.returned)}"
                )
    return findings


def group_fencing(history: History) -> Findings:
    """O3. A member cannot commit for a partition that it has lost.

    Once another member has owned the partition, or committed for it under a newer epoch, later commits are rejected
    until the partition is assigned back. Before any member owns it, only the group's starting offset is committed
    (KIP-447, KIP-848: member epochs). Exceptions: a member that learns of its assignment late, under an older epoch
    than the commit's, has not taken the partition over; a non-member may commit while the group is empty.
    """
    findings = Findings()
    for group, partition in _partitions(history):
        _check_fencing_by_owner(group, partition, findings)
        _check_fencing_by_epoch(group, partition, findings)
    return findings


def _check_fencing_by_owner(group: Group, partition: str, findings: Findings) -> None:
    owned = group.assignments_of(partition)
    position = 0
    for commit in group.commits_of(partition, Outcome.OK, Outcome.FAIL):
        while position < len(owned) and owned[position].time < commit.invoked:
            position += 1
        findings.examined += 1
        if commit.outcome != Outcome.OK or not commit.member:
            continue
        violation = (
            f"{group.name}, {partition}: {commit.member} committed offset {commit.offset} at "
            f"{format_seconds(commit.invoked)}"
        )
        if not position:
            if commit.begins is False:
                findings.add(f"{violation}, before the partition was assigned to any member")
        elif (owner := owned[position - 1]).member != commit.member and owner.epoch >= commit.epoch:
            findings.add(
                f"{violation}, although {owner.member} had owned the partition since {format_seconds(owner.time)}"
            )


def _check_fencing_by_epoch(group: Group, partition: str, findings: Findings) -> None:
    accepted = [commit for commit in group.commits_of(partition, Outcome.OK) if commit.member]
    before = _highest_known_offsets_before([commit.invoked for commit in accepted], accepted, attrgetter("epoch"))
    for commit, newest in zip(accepted, before, strict=True):
        findings.examined += 1
        if newest is not None and commit.epoch < newest.epoch and commit.member != newest.member:
            findings.add(
                f"{group.name}, {partition}: {commit.member} committed offset {commit.offset} in epoch {commit.epoch} "
                f"at {format_seconds(commit.invoked)}, after {newest.member} had committed in epoch {newest.epoch}"
            )


def group_owners(history: History) -> Findings:
    """O4. A partition is assigned to only one member of a consumer group at a time.

    No two members own it in the same epoch, and a member that receives its records is its latest assignee (KIP-848).
    Commits by other members are checked by group-fencing. Exceptions: with wrong clocks, a member may consider its
    session valid for longer than its coordinator does; a process that joins with an instance id replaces the previous
    holder before that one can know.
    """
    findings = Findings()
    for group, partition in _partitions(history):
        owned = [ownership for ownership in group.owned if ownership.partition == partition]
        by_epoch: dict[int, PartitionOwnership] = {}
        for ownership in owned:
            findings.examined += 1
            other = by_epoch.setdefault(ownership.epoch, ownership)
            if other.member != ownership.member:
                findings.add(
                    f"{group.name}, {partition}: {other.member} and {ownership.member} both own the partition in epoch "
                    f"{ownership.epoch}"
                )
        owners = group.assignments_of(partition)
        position = 0
        for given in group.given:
            if given.partition != partition or not given.is_timely:
                continue
            while position < len(owners) and owners[position].time <= given.time:
                position += 1
            findings.examined += 1
            owner = owners[position - 1] if position else None
            if owner is None or owner.member != given.member:
                since = f"; {owner.member} had owned it since {format_seconds(owner.time)}" if owner else ""
                findings.add(
                    f"{group.name}, {partition}: {given.member} received records at {format_seconds(given.time)} "
                    f"without owning the partition{since}"
                )
    return findings


def group_delivered(history: History) -> Findings:
    """O5. A consumer group commits an offset only after it has processed the records before it.

    Every record from the group's starting offset up to the offset of a commit request was processed by a member before
    that request. A group that commits before processing has the opposite guarantee: no record is delivered twice.
    """
    findings = Findings()
    starts = {history.name(partition): log.start for partition, log in history.final.items()}
    gaps = {
        history.name(number): _invisible_offset_ranges(log)
        for number, log in history.final.items()
        if number in history.sparse
    }
    for name, offsets in history.given_up.items():
        gaps[name] = {offset: offset + 1 for offset in offsets} | gaps.get(name, {})
    for group in history.groups.values():
        if group.at_most_once:
            _check_delivered_once(group, findings)
        for partition in group.partitions:
            commits = [commit for commit in group.commits if commit.partition == partition]
            # If records were removed, and the history does not contain the group's first offset, the group may have
            # begun at a later offset than 0.
            if starts.get(partition, 0) == 0 or any(commit.begins for commit in commits):
                _check_processed_before_commit(group, partition, gaps.get(partition, {}), findings)
    return findings


def _invisible_offset_ranges(log: FinalLog) -> dict[int, int]:
    """Return the ranges of offsets that hold transaction markers or aborted records, which no member receives."""
    offsets = [log.start - 1, *log.offset, log.high_watermark]
    return {before + 1: after for before, after in pairwise(offsets) if after > before + 1}


def _check_delivered_once(group: Group, findings: Findings) -> None:
    members: dict[tuple[str, int], str] = {}
    for given in group.given:
        for offset in range(given.offset, given.next_offset):
            findings.examined += 1
            if (given.partition, offset) in members:
                before = members[given.partition, offset]
                findings.add(
                    f"{group.name}, {given.partition}: offset {offset} was delivered to {given.member} at "
                    f"{format_seconds(given.time)}, after it was delivered to {before}"
                )
            members[given.partition, offset] = given.member


def _check_processed_before_commit(group: Group, partition: str, gaps: dict[int, int], findings: Findings) -> None:
    processed = [records for records in group.processed if records.partition == partition]
    commits = sorted(
        (commit for commit in group.commits if commit.partition == partition), key=lambda commit: commit.invoked
    )
    reached = 0
    position = 0
    ahead = dict(gaps)
    """Processed records beyond a gap: the first offset of each range, and the offset after the range."""
    for commit in commits:
        violation = (
            f"{group.name}, {partition}: {commit.member} requested a commit of offset {commit.offset} at "
            f"{format_seconds(commit.invoked)}"
        )
        while position < len(processed) and processed[position].time <= commit.invoked:
            records = processed[position]
            ahead[records.offset] = max(ahead.get(records.offset, 0), records.next_offset)
            position += 1
        findings.examined += 1
        if commit.begins:
            if position:
                findings.add(
                    f"{violation} as the group's starting offset, after the group had already processed records"
                )
            if commit.begins_at_most is not None and commit.offset > commit.begins_at_most:
                findings.add(
                    f"{violation} as the group's starting offset, which must be at most {commit.begins_at_most}"
                )
            reached = commit.offset
            continue
        for offset in sorted(ahead):
            if offset > reached:
                break
            reached = max(reached, ahead.pop(offset))
        if commit.offset > reached and not group.at_most_once:
            findings.add(f"{violation}, but offset {reached} was not processed")
