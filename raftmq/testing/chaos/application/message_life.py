"""Chooses the message that best explains a failure of the application, and lists what happened to it.

Only the application's check knows which message is wrong. So the suspects are the messages that were in flight at a
kill or were never acknowledged, and one whose key or value the check printed is preferred. A message has a
separate life in each group that consumes it.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from operator import itemgetter
from typing import NamedTuple

from raftmq.client import Client
from raftmq.errors import RaftmqError
from raftmq.testing.chaos.application.triggers import MessageEvent, message_preview

SUSPECTS_MAX = 200
RECENT_NS = 1_000_000_000
"""A message that was delivered or acknowledged this soon before a kill may still have been in the process's memory."""
STEPS_MAX = 20
READ_SECONDS = 20.0
SHOWN_MAX = 80
_WORD = re.compile(r"\w+(?:-\w+)*")


class Position(NamedTuple):
    topic: str
    partition: int
    offset: int


class Kill(NamedTuple):
    time_ns: int
    processes: str
    """The names of the instances, separated by commas."""


class MessageTimeline(NamedTuple):
    title: str
    steps: list[tuple[int, str]]


def command_of(instance: str) -> str:
    """Return the name of the command behind an instance such as ``worker.2``."""
    return instance.rpartition(".")[0]


async def describe(
    client: Client, events: Sequence[MessageEvent], kills: Sequence[Kill], complaint: str, names: Mapping[int, str]
) -> MessageTimeline | None:
    """Return the life of the likeliest victim, given the output of a failed check. None means there is no suspect.

    `names` has the application's instances by process id. The calls of other processes are ignored.
    """
    lives = []
    for consumer, consumer_events, own_kills in _split_events_by_group(events, kills, names):
        if not (suspect_positions := likely_affected_messages(consumer_events, own_kills)):
            continue
        known_texts = {
            Position(event.topic, event.partition, event.first): event.text for event in consumer_events if event.text
        }
        wanted = suspect_positions if complaint else suspect_positions[:1]
        texts = {position: known_texts[position] for position in wanted if position in known_texts}
        texts |= await _read(client, [position for position in wanted if position not in known_texts])
        named, word = message_named_in(complaint, texts, known_texts) or (None, "")
        position = named or suspect_positions[0]
        which = (
            f"a message that contains {word!r}, which the check printed" if named else "a message that may be affected"
        )
        content = f", {texts[position][:SHOWN_MAX]!r}" if position in texts else ""
        where = f"({position.topic}/{position.partition}, offset {position.offset}{content}) in {consumer}"
        life = MessageTimeline(
            f"The life of {which} {where}:", timeline_steps(position, consumer_events, own_kills, names)
        )
        # Every group may have had the named message shortly before a kill, but usually only one has mishandled it.
        if not complaint or named in likely_affected_messages(consumer_events, ()):
            return life
        lives.append((named is None, life))
    return min(lives, key=itemgetter(0))[1] if lives else None


def _split_events_by_group(
    events: Sequence[MessageEvent], kills: Sequence[Kill], names: Mapping[int, str]
) -> list[tuple[str, list[MessageEvent], list[Kill]]]:
    """Split the events by group, and add the kills of each group's processes. Groups that faults hit come first.

    A plain fetch belongs to the groups in which its command commits, and otherwise to that command alone.
    """
    calls = [(command_of(names[event.pid]), event) for event in events if event.pid in names]
    commits_in: defaultdict[str, set[str]] = defaultdict(set)
    for command, event in calls:
        if event.kind == "committed":
            commits_in[command].add(event.group)
    by_group: defaultdict[str, list[MessageEvent]] = defaultdict(list)
    for command, event in calls:
        for group in [event.group] if event.group else sorted(commits_in[command]) or [command]:
            by_group[group].append(event)
    consumers = []
    for group, group_events in by_group.items():
        instances = {names[event.pid] for event in group_events}
        consumers.append((group, group_events, [kill for kill in kills if instances & set(kill.processes.split(", "))]))
    return sorted(consumers, key=lambda part: (not any(event.fired for event in part[1]), not part[2]))


async def _read(client: Client, positions: Sequence[Position]) -> dict[Position, str]:
    """Return the key and value of each message as text. Those that are deleted or not read in time are left out."""
    texts = {}
    with suppress(TimeoutError):
        async with asyncio.timeout(READ_SECONDS):
            for position in positions:
                topic, partition, offset = position
                with suppress(RaftmqError):
                    reader = client.topic_consumer(topic, partitions=[partition], start=offset, until=offset + 1)
                    async with reader:
                        async for record in reader:
                            texts[position] = message_preview(record.key, record.value)
    return texts


def likely_affected_messages(events: Sequence[MessageEvent], kills: Sequence[Kill]) -> list[Position]:
    """Return the messages that a failure may have affected, the likeliest first."""

    def positions(event: MessageEvent) -> list[Position]:
        offsets = range(max(event.first, event.end - SUSPECTS_MAX), event.end)
        return [Position(event.topic, event.partition, offset) for offset in reversed(offsets)]

    acknowledged: set[Position] = set()
    committed: Counter[tuple[str, int]] = Counter()
    for event in events:
        if event.kind == "acknowledged" and event.fired != "acknowledging":
            acknowledged.update(positions(event))
        elif event.kind == "committed" and event.fired != "acknowledging":
            committed[event.topic, event.partition] = max(event.end, committed[event.topic, event.partition])
    ordered = sorted(events, key=lambda event: event.time_ns)
    deliveries = Counter(position for event in ordered if event.kind == "delivered" for position in positions(event))
    recent = [event for event in ordered if any(0 <= kill.time_ns - event.time_ns < RECENT_NS for kill in kills)]
    candidates = [
        *(
            position
            for position in deliveries
            if position not in acknowledged and position.offset >= committed[position[:2]]
        ),
        *(position for event in ordered if event.fired for position in positions(event)),
        *(position for position, count in deliveries.items() if count > 1),
        *(position for event in reversed(recent) for position in positions(event)),
    ]
    return list(dict.fromkeys(candidates))[:SUSPECTS_MAX]


def message_named_in(
    output: str, suspects: Mapping[Position, str], others: Mapping[Position, str]
) -> tuple[Position, str] | None:
    """Return the suspect whose id `output` most likely has, and that id, or None.

    An id is a word with a digit that no other message has. A plain number comes last, since it may be a count.
    """
    words = {position: set(_WORD.findall(text)) for position, text in {**others, **suspects}.items()}
    counts = Counter(word for position_words in words.values() for word in position_words)
    owners = {
        word: position
        for position in suspects
        for word in words[position]
        if counts[word] == 1 and any(map(str.isdigit, word))
    }
    word = min(filter(owners.__contains__, _WORD.findall(output)), key=str.isdigit, default=None)
    return None if word is None else (owners[word], word)


def timeline_steps(
    position: Position, events: Sequence[MessageEvent], kills: Sequence[Kill], names: Mapping[int, str]
) -> list[tuple[int, str]]:
    """Return the deliveries and acknowledgements of a message and the kills among them, with their times."""
    steps: list[tuple[int, str]] = []
    deliveries = 0
    is_done = False
    for event in sorted(events, key=lambda event: event.time_ns):
        if (event.topic, event.partition) != position[:2] or position.offset >= event.end:
            continue
        if event.kind == "committed" and (is_done or not deliveries):
            continue
        if event.kind != "committed" and position.offset < event.first:
            continue
        name = names[event.pid]
        if event.kind == "delivered":
            deliveries = deliveries + 1
            is_done = False
            text = f"delivered to {name}" if deliveries == 1 else f"delivered again to {name} (delivery {deliveries})"
        else:
            is_done = event.fired != "acknowledging"
            text = f"acknowledged by {name}" + (
                f", which committed offset {event.end}" if event.kind == "committed" else ""
            )
            if event.fired:
                text += "; it was stopped at once" + ("" if is_done else ", and this was lost")
        steps.append((event.time_ns, text))
    if not steps:
        return []
    begin = steps[0][0]
    end = steps[-1][0]
    during = [kill for kill in kills if begin <= kill.time_ns <= end]
    after = [kill for kill in kills if kill.time_ns > end and (not is_done or kill.time_ns < end + RECENT_NS)]
    steps += [(kill.time_ns, f"{kill.processes} killed") for kill in [*during, *after[:1]]]
    steps.sort()
    if len(steps) > STEPS_MAX:
        steps[STEPS_MAX - 2 : -1] = [(steps[STEPS_MAX - 2][0], f"{len(steps) - STEPS_MAX + 1} more events")]
    return [*steps, (steps[-1][0], "never delivered again" if is_done else "never acknowledged")]
