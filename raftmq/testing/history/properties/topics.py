"""Checks that topics appear and disappear only when a client creates or deletes them (properties C2 and C5)."""

from __future__ import annotations

import heapq
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, pairwise
from operator import attrgetter
from typing import NamedTuple

from raftmq.testing.history.history import NEVER, History, Outcome, TopicOperation
from raftmq.testing.history.properties.check_result import Findings, format_seconds

KNOWS_AGAIN_US = 5_000_000
"""How long after a fault a node may need to receive the changes that it missed."""
HEARD_WITHIN_US = 1_000_000
"""How long a node without a fault may need to receive a change that another node has acknowledged."""


class _KnownStatePeriod(NamedTuple):
    """A period in which a topic is known to exist, or known not to exist, after it was created or deleted.

    It applies to listings that are requested between ``begin`` and ``end``, and answered by ``until``. After that, an
    opposite change may have happened.
    """

    begin: int
    end: int
    until: int
    change: TopicOperation


def topics(history: History) -> Findings:
    """C2, C5. Topics are created and deleted only on request.

    A created topic is listed until it is deleted, and a deleted topic is not listed until it is created again. Of two
    creations without a deletion between them only one succeeds, and no topic id is reused. Nodes list topics from their
    own metadata, so a listing is checked only once all nodes could have the change.
    """
    findings = Findings()
    by_name: dict[str, list[TopicOperation]] = {}
    for operation in history.topics:
        if operation.action != "list" and operation.outcome is not Outcome.FAIL:
            by_name.setdefault(operation.topic, []).append(operation)
    known_states: list[_KnownStatePeriod] = []
    for name, changes in sorted(by_name.items()):
        made, deleted = ([c for c in changes if c.action == action] for action in ("create", "delete"))
        _check_one_creation_wins(findings, name, made, deleted)
        known_states += [*_known_state_periods(made, deleted), *_known_state_periods(deleted, made)]
    _check_listings(findings, known_states, _undisturbed_listings(history))
    _check_unique_topic_ids(history, findings)
    return findings


def _latest_effect_time(change: TopicOperation) -> int:
    """Return the latest time at which a topic creation or deletion can have taken effect.

    A change with an unknown outcome may happen at any time, even long after its client gave up.
    """
    return change.returned if change.outcome is Outcome.OK else NEVER


def _successful_changes(changes: Iterable[TopicOperation]) -> Iterator[TopicOperation]:
    return (change for change in changes if change.outcome is Outcome.OK)


def _check_one_creation_wins(
    findings: Findings, name: str, made: Sequence[TopicOperation], deleted: Sequence[TopicOperation]
) -> None:
    deleted = sorted(deleted, key=attrgetter("invoked"))
    ended = list(accumulate(map(_latest_effect_time, deleted), max))
    for earlier, later in pairwise(sorted(_successful_changes(made), key=attrgetter("invoked"))):
        findings.examined += 1
        # Look for a deletion that may have happened between the two creations. It must have begun before the later
        # creation returned; a deletion with unknown outcome may have happened, too.
        began = bisect_left(deleted, later.returned, key=attrgetter("invoked"))
        if not began or ended[began - 1] <= earlier.invoked:
            findings.add(
                f"topic {name} was created twice, at {format_seconds(earlier.returned)} and "
                f"{format_seconds(later.returned)}"
            )


def _known_state_periods(
    changes: Sequence[TopicOperation], opposed: Sequence[TopicOperation]
) -> Iterator[_KnownStatePeriod]:
    """Yield the periods in which a topic certainly exists after a creation, or is certainly absent after a deletion.

    `changes` are the topic's creations and `opposed` its deletions, or the other way round.
    """
    opposed = sorted(opposed, key=_latest_effect_time)
    # For each position: the earliest start among the opposed changes from this position on.
    begins = [*accumulate((change.invoked for change in reversed(opposed)), min, initial=NEVER)][::-1]
    certain = sorted(_successful_changes(changes), key=_latest_effect_time)
    for position, change in enumerate(certain):
        end = certain[position + 1].returned if position + 1 < len(certain) else NEVER
        until = begins[bisect_right(opposed, change.invoked, key=_latest_effect_time)]
        if change.returned + HEARD_WITHIN_US < min(end, until):
            yield _KnownStatePeriod(change.returned + HEARD_WITHIN_US, end, until, change)


def _check_listings(
    findings: Findings, known_states: list[_KnownStatePeriod], listings: Iterable[TopicOperation]
) -> None:
    """Check that each topic listing includes the topics known to exist at that time, and omits those known to be
    deleted.
    """
    known_states.sort(key=attrgetter("begin"))
    latest: dict[str, dict[str, _KnownStatePeriod]] = {"create": {}, "delete": {}}
    ends: list[tuple[int, str, str]] = []
    reached = 0
    for listing in sorted(listings, key=attrgetter("invoked")):
        while reached < len(known_states) and known_states[reached].begin <= listing.invoked:
            state = known_states[reached]
            latest[state.change.action][state.change.topic] = state
            heapq.heappush(ends, (min(state.end, state.until), state.change.action, state.change.topic))
            reached += 1
        while ends and ends[0][0] <= listing.invoked:
            _, action, name = heapq.heappop(ends)
            last = latest[action].get(name)  # a later change may have replaced or removed the state
            if last is not None and min(last.end, last.until) <= listing.invoked:
                del latest[action][name]
        made = latest["create"]
        deleted = latest["delete"]
        findings.examined += len(made) + len(deleted)
        for names, known_of, wrong in (
            (made.keys() - listing.topics.keys(), made, "created at {}, was not listed"),
            (deleted.keys() & listing.topics.keys(), deleted, "deleted at {}, was listed"),
        ):
            for name in sorted(names):
                if listing.returned <= known_of[name].until:
                    violation = wrong.format(format_seconds(known_of[name].change.returned))
                    findings.add(f"topic {name}, {violation} at {format_seconds(listing.invoked)}")


def _undisturbed_listings(history: History) -> Iterator[TopicOperation]:
    """Yield the successful topic listings that did not overlap a fault or the recovery period after one."""
    spans = history.fault_spans
    for operation in history.topics:
        if operation.action == "list" and operation.outcome is Outcome.OK:
            before = bisect_left(spans, operation.returned, key=lambda span: span[0])
            if not before or spans[before - 1][1] + KNOWS_AGAIN_US <= operation.invoked:
                yield operation


def _check_unique_topic_ids(history: History, findings: Findings) -> None:
    names: dict[int, str] = {}
    made: dict[int, TopicOperation] = {}
    for operation in history.topics:
        for name, identity in operation.topics.items():
            findings.examined += 1
            if names.setdefault(identity, name) != name:
                findings.add(f"topics {names[identity]} and {name} have the same id, {identity}")
            if operation.action == "create" and made.setdefault(identity, operation) is not operation:
                findings.add(f"two creations of topic {name} returned the same id, {identity}")
