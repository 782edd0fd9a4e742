"""Reports how far mirrored topics have been copied, and waits for them to catch up before they are promoted to writable
topics.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from fnmatch import fnmatchcase
from math import inf
from typing import NamedTuple

from raftmq.mirror.destination import Destination
from raftmq.mirror.findings import Finding, Kind, from_wire
from raftmq.mirror.rpc_helpers import map_concurrently
from raftmq.v1 import mirrors_pb2

POLL_S = 0.2
REPORTS = 3
"""The number of reports that prove a copy complete. The first may come from a pass that read the source before the wait
began. The second has the source's final end. The pass of the third has copied the groups' positions up to that end."""


@dataclass(frozen=True, slots=True)
class PartitionStatus:
    partition: int
    end_offset: int
    source_end_offset: int
    """The end of the source when the mirror last reported it."""
    report_age_ms: int | None
    """None if the mirror has never reported."""
    fenced: bool
    error: str
    """Why the partition's leader did not respond. If this is set, the other fields mean nothing."""
    failed_groups: int = 0
    """The number of consumer groups whose committed offsets in the topic could not be copied."""

    @property
    def lag(self) -> int:
        return self.source_end_offset - self.end_offset


@dataclass(frozen=True, slots=True)
class TopicStatus:
    topic: str
    topic_id: int
    source: str
    partitions: tuple[PartitionStatus, ...]
    findings: tuple[Finding, ...] | None = None
    """What the mirror found when it last compared both sides, or None if the leader has no such report."""

    @property
    def lag(self) -> int:
        return sum(partition.lag for partition in self.partitions)

    @property
    def failed_groups(self) -> int:
        return max(partition.failed_groups for partition in self.partitions)

    @property
    def report_age_ms(self) -> int | None:
        """The milliseconds since the mirror last reported its progress, for the partition with the oldest report. It is
        None if a partition has no report.
        """
        ages = [partition.report_age_ms for partition in self.partitions]
        return None if None in ages else max(age or 0 for age in ages)


async def describe_topics(
    destination: Destination, names: Sequence[str], *, last_known: bool = False
) -> list[TopicStatus]:
    """With `last_known`, a leader that has had no report yet gives the findings of its predecessor. They may be much
    older than the topic's report age, which also counts copied batches, so they must not confirm a copy.
    """

    async def describe(name: str) -> TopicStatus:
        described = await destination.describe(name)
        partitions = tuple(map(_partition_status_from_proto, described.partitions))
        first = described.partitions[0]
        findings = from_wire(first.comparison) if first.HasField("comparison") else None
        if last_known and first.HasField("inherited_comparison"):
            findings = from_wire(first.inherited_comparison)
        return TopicStatus(name, described.topic_id, described.mirror_source, partitions, findings)

    return await map_concurrently(names, describe)


def _partition_status_from_proto(wire: mirrors_pb2.MirroredPartition) -> PartitionStatus:
    age_ms = wire.report_age.ToMilliseconds() if wire.HasField("report_age") else None
    return PartitionStatus(
        wire.partition,
        wire.end_offset,
        wire.source_end_offset,
        age_ms,
        wire.fenced,
        wire.error.message,
        wire.failed_groups,
    )


def _without_abandoned_topics(topics: Sequence[TopicStatus]) -> list[TopicStatus]:
    """Leave out the topics that the mirror has given up, according to a report that is newer than their own."""
    given_up: dict[str, float] = {}
    for topic in topics:
        for finding in topic.findings or ():
            if finding.kind == Kind.TOPICS and not finding.is_limit:
                given_up[finding.topic] = min(given_up.get(finding.topic, inf), _report_age_ms(topic))
    return [topic for topic in topics if given_up.get(topic.topic, inf) >= _report_age_ms(topic)]


def _report_age_ms(topic: TopicStatus) -> float:
    return inf if topic.report_age_ms is None else topic.report_age_ms


def findings_of(topics: Sequence[TopicStatus], patterns: Sequence[str] = ("*",)) -> list[Finding]:
    """Return what the last reports of `topics` say about the topics that match `patterns`, and about the cluster."""
    findings: set[Finding] = set()
    current = {topic.topic for topic in _without_abandoned_topics(topics)}
    for topic in topics:
        findings |= {
            finding for finding in topic.findings or () if topic.topic in current or finding.topic == topic.topic
        }
        if topic.findings is None and topic.failed_groups:
            text = f"the offsets of consumer groups ({topic.failed_groups}) in topic {topic.topic} could not be copied"
            findings.add(Finding(Kind.OFFSETS, text, topic.topic))
    return sorted(
        finding
        for finding in findings
        if not finding.topic or any(fnmatchcase(finding.topic, wanted) for wanted in patterns)
    )


def has_comparison(topics: Sequence[TopicStatus]) -> bool:
    """Return whether the last reports had a comparison."""
    return all(topic.findings is not None for topic in _without_abandoned_topics(topics))


class MirrorWaitResult(NamedTuple):
    """The outcome of waiting for a mirror."""

    topics: list[TopicStatus]
    is_confirmed: bool
    """Whether the mirror has copied the records of every topic that it has not given up, and compared the rest."""
    silent: list[str]
    """The topics that it has neither reported nor given up during the wait."""


async def wait_for_mirror(
    destination: Destination, names: Sequence[str], timeout_s: float, *, is_source_live: bool = False
) -> MirrorWaitResult:
    """Wait until a running mirror confirms that the records of the topics are copied, and its findings have settled.

    A lag of 0 alone proves nothing, because it refers to the source as it was at the last report. The source may also
    still be growing, so the count of reports starts again whenever its end offset moves. With `is_source_live`, only
    the records up to the first new report are waited for.

    A difference must be in two reports in a row, because the mirror may just be correcting it.
    """
    loop = asyncio.get_running_loop()
    topics = await describe_topics(destination, names)
    began = since = loop.time()
    silent = list(names)
    reports = 0
    ends = dict[tuple[str, int], int]()
    previous = None
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while True:
                await asyncio.sleep(POLL_S)
                waited_ms, total_ms = (loop.time() - since) * 1000, (loop.time() - began) * 1000
                topics = await describe_topics(destination, names)
                reported = _without_abandoned_topics(topics)
                silent = [topic.topic for topic in reported if _report_age_ms(topic) >= total_ms]
                partitions = {
                    (topic.topic, partition.partition): partition
                    for topic in reported
                    for partition in topic.partitions
                }
                latest = {key: partition.source_end_offset for key, partition in partitions.items()}
                if not is_source_live and (latest != ends or any(topic.lag for topic in reported)):
                    since = loop.time()
                    reports = 0
                    ends = latest
                elif all(_report_age_ms(topic) < waited_ms for topic in reported):
                    since, reports, ends = loop.time(), reports + 1, latest | ends
                    subjects = {
                        (finding.kind, finding.topic, finding.group)
                        for finding in findings_of(topics)
                        if not finding.is_limit
                    }
                    state = has_comparison(topics), subjects
                    has_settled = state in (previous, (True, set()))
                    previous = state
                    has_caught_up = all(partition.end_offset >= ends[key] for key, partition in partitions.items())
                    if reports >= REPORTS and has_settled and has_caught_up:
                        return MirrorWaitResult(topics, True, [])
    return MirrorWaitResult(await describe_topics(destination, names, last_known=True), False, silent)


async def wait_until_complete(destination: Destination, names: Sequence[str], timeout_s: float) -> bool:
    """Wait until a running mirror confirms that all records of the topics are copied, and return whether it did."""
    topics, is_confirmed, _ = await wait_for_mirror(destination, names, timeout_s)
    return is_confirmed and len(_without_abandoned_topics(topics)) == len(topics)
