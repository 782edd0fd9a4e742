"""Compares what clients observe in a copy with what they observe in its source."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from raftmq.mirror.findings import Finding, Kind
from tests.support.switch.observation import PROBE, Backlog, Log, Observation
from tests.support.switch.workload import DELAYED

MESSAGES = "messages"
"""The kind of lost or changed records and messages, which no promotion can report."""


class Difference(NamedTuple):
    kind: str
    text: str
    topic: str = ""
    group: str = ""
    upstream: str = ""
    """Another topic whose difference of this kind can cause this one."""
    is_kept: bool = False
    """Whether only the metadata of an offset differs. A promotion lists that as a limit of the group."""

    def is_reported_by(self, finding: Finding) -> bool:
        return (
            finding.kind == self.kind
            and (not finding.is_limit or (self.is_kept and finding.group == self.group))
            and finding.topic in ("", self.topic, self.upstream)
            and (not self.group or finding.group in ("", self.group))
        )


def unreported(source: Observation, copy: Observation, findings: Sequence[Finding] = ()) -> list[Difference]:
    return [one for one in differences(source, copy) if not any(map(one.is_reported_by, findings))]


def differences(source: Observation, copy: Observation) -> Iterator[Difference]:
    for key in sorted(source.facts.keys() | copy.facts.keys()):
        kind, topic, name = key
        if (wanted := source.facts.get(key)) != (found := copy.facts.get(key)):
            yield Difference(kind, f"{name} is {found} instead of {wanted}", topic)
    yield from _compare_offsets(source, copy)
    for topic, number in sorted(source.logs.keys() & copy.logs.keys()):
        wanted = source.logs[topic, number]
        found = copy.logs[topic, number]
        if repeated := _published_again(wanted, found):
            yield Difference(Kind.ACKNOWLEDGEMENTS, f"publishes {repeated} again", _holding_topic(topic))
            found = replace(found, end=wanted.end)
        for text in _compare_logs(wanted, found):
            yield Difference(MESSAGES, f"partition {number} {text}", topic)
    for key in sorted(source.backlogs.keys() & copy.backlogs.keys()):
        yield from _compare_backlogs(*key, source.backlogs[key], copy.backlogs[key])


def _compare_offsets(source: Observation, copy: Observation) -> Iterator[Difference]:
    for key in sorted(source.offsets.keys() | copy.offsets.keys()):
        topic, group, partition = key
        wanted = source.offsets.get(key)
        found = copy.offsets.get(key)
        # A coordinator may start a group at offset 0 of an added partition, depending on when it was added.
        is_implied = partition > 0 and wanted is None and found == (0, "")
        if wanted != found and not is_implied:
            text = f"partition {partition} is at {found} instead of {wanted}"
            kind = Kind.OFFSETS_AHEAD if wanted and found and found[0] > wanted[0] else Kind.OFFSETS
            yield Difference(kind, text, topic, group, is_kept=bool(wanted and found and found[0] == wanted[0]))


def _holding_topic(topic: str) -> str:
    """Return the queue in which the delayed AMQP messages for `topic` wait."""
    return "".join(topic.rpartition("~")[:2]) + "raftmq.delayed"


def _published_again(source: Log, copy: Log) -> list[bytes]:
    """Return the records beyond the source's end, if all of them come from a delayed exchange."""
    bodies = [copy.records["grpc"].get(offset, (None, None))[1] or b"" for offset in range(source.end, copy.end)]
    return bodies if all(body.endswith(DELAYED) for body in bodies) else []


def _compare_logs(source: Log, copy: Log) -> Iterator[str]:
    """Each cluster compacts, and deletes acknowledged messages, at its own pace."""
    if source.end != copy.end:
        yield f"ends at {copy.end} instead of {source.end}"
    if source.start != copy.start and not (source.deletes_acknowledged or source.is_compacted):
        yield f"starts at {copy.start} instead of {source.start}"
    for protocol, wanted in source.records.items():
        found = copy.records[protocol]
        if source.is_compacted:
            offsets = (wanted.keys() & found.keys()) | _latest(wanted) | _latest(found)
        else:
            offsets = range(max(source.start, copy.start), source.end)
        for offset in sorted(offsets):
            if wanted.get(offset) != found.get(offset):
                yield f"has {found.get(offset)} instead of {wanted.get(offset)} at offset {offset} for {protocol}"


def _latest(records: dict[int, tuple]) -> set[int]:
    return set({records[offset][0]: offset for offset in sorted(records)}.values())


def _compare_backlogs(topic: str, group: str, source: Backlog, copy: Backlog) -> Iterator[Difference]:
    missing = source.deliverable - copy.deliverable
    extra = copy.deliverable - source.deliverable
    misrouted = _only(missing + extra, lambda body: body.startswith(PROBE))
    revived = source.dead_letters - copy.dead_letters
    returned = extra + (copy.delayed - source.delayed) - misrouted
    repeated = returned - revived
    published = _only(repeated, lambda body: body.endswith(DELAYED))
    for kind, what, bodies in [
        (Kind.BINDINGS, "differs in the publishes", misrouted),
        (MESSAGES, "does not deliver", missing - misrouted),
        (MESSAGES, "has not scheduled", source.delayed - copy.delayed),
        (MESSAGES, "has lost the dead letters", revived - returned),
        (Kind.DEAD_LETTERS, "delivers the dead letters", revived),
        (Kind.DEAD_LETTERS, "has other dead letters", copy.dead_letters - source.dead_letters),
        (Kind.ACKNOWLEDGEMENTS, "delivers the finished messages", repeated - published),
    ]:
        if bodies:
            yield Difference(kind, f"{what} {sorted(bodies.elements())}", topic, group)
    if published:
        text = f"delivers the finished messages {sorted(published.elements())}"
        yield Difference(Kind.ACKNOWLEDGEMENTS, text, topic, group, _holding_topic(topic))
    for text in _compare_deliveries(source, copy):
        yield Difference(MESSAGES, text, topic, group)


def _compare_deliveries(source: Backlog, copy: Backlog) -> Iterator[str]:
    for body in sorted(source.contents.keys() & copy.contents.keys()):
        if changed := [content for content in source.contents[body] if content not in copy.contents[body]]:
            yield f"delivers {body} as {copy.contents[body]} instead of {changed}"
    for name, wanted in source.sequences.items():
        found = copy.sequences[name]
        common = {body for body in wanted if len(source.contents[body]) == len(copy.contents.get(body, ()))}
        common &= set(found)
        if [body for body in wanted if body in common] != [body for body in found if body in common]:
            yield f"delivers in the order {found} instead of {wanted}"


def _only(bodies: Counter[bytes], is_wanted: Callable[[bytes], bool]) -> Counter[bytes]:
    return Counter({body: number for body, number in bodies.items() if is_wanted(body)})
