"""Finds the periods in which each client had work to do and made no progress."""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from typing import NamedTuple

from raftmq.testing.history.history import NEVER, ClientAttempt, Group, History, Outcome, ProgressSample, Queue

SHORTEST_US = 100_000
"""Shorter waits count as latency."""
IDLE_US = 1_000_000
"""A client that rests this long after a failure, and then succeeds, was not waiting meanwhile."""

Period = tuple[int, int]


class Wait(NamedTuple):
    client: str
    purpose: str
    """What the client waited for, such as "to write to records/0"."""
    begin: int
    end: int

    @property
    def seconds(self) -> float:
        return (self.end - self.begin) / 1e6


def find_longest_per_client(waits: Iterable[Wait], periods: Sequence[Period]) -> list[Wait]:
    """Return the longest wait of each client, the longest first. Only the part within one of `periods` counts."""
    parts = (
        wait._replace(begin=max(wait.begin, begin), end=min(wait.end, end))
        for wait in waits
        for begin, end in periods
        if wait.begin < end and begin < wait.end
    )
    longest: dict[str, Wait] = {}
    for part in sorted(parts, key=lambda part: -part.seconds):
        longest.setdefault(part.client, part)
    return list(longest.values())


def find_client_waits(history: History) -> Iterator[Wait]:
    """Yield the waits of the built-in clients.

    Members of a queue or consumer group compete for records, so one that gets none need not be waiting. They wait for
    records together, and for the responses to their own requests alone.
    """
    sources = (
        _find_writer_waits(history),
        _find_reader_waits(history),
        *(_waits_from_attempts(client, "for a response", attempts) for client, attempts in history.attempts.items()),
        *(_find_group_waits(history, group) for group in history.groups.values()),
        *(_find_queue_waits(history, queue) for queue in history.queues.values()),
        *map(_find_worker_waits, history.queues.values()),
    )
    return (wait for waits in sources for wait in waits if wait.end - wait.begin >= SHORTEST_US)


def list_clients(history: History) -> set[str]:
    """Return the names of all clients whose waits the history shows."""
    return {
        *history.writers.values(),
        *_reader_client_names(history),
        *history.attempts,
        *history.groups,
        *(delivery.client for queue in history.queues.values() for delivery in queue.deliveries),
    }


def find_standstills(source: str, samples: Sequence[ProgressSample], *, certain: bool = False) -> Iterator[Wait]:
    """Yield the periods in which an application processed no message of a queue or consumer group.

    An empty backlog is no excuse until the work has ended, because the producers may be the ones that wait. A period
    ends with the first sample that shows progress or, with `certain`, with the last one that shows none.
    """
    runs = [list(same) for _, same in groupby(samples, key=lambda sample: sample.processed_count)]
    for number, same in enumerate(runs, 1):
        is_last = number == len(runs)
        if not is_last or same[-1].backlog:
            end = same[-1] if certain or is_last else runs[number][0]
            yield Wait(source, "for the application to process a message", same[0].time, end.time)


def _waits_from_attempts(client: str, purpose: str, attempts: Iterable[ClientAttempt]) -> Iterator[Wait]:
    """Yield the waits of a client for its next success, given its attempts in the order of their invocation."""
    failing_since: int | None = None
    last_failure = last_success = 0
    for invoked, returned, has_succeeded in attempts:
        if failing_since is not None and has_succeeded and invoked - last_failure > IDLE_US:
            yield Wait(client, purpose, failing_since, last_failure)
            failing_since = None
        begin = max(invoked, last_success) if failing_since is None else failing_since
        if has_succeeded:
            yield Wait(client, purpose, begin, returned)
            failing_since = None
            last_success = max(last_success, returned)
        else:
            failing_since = begin
            last_failure = max(last_failure, returned)
    if failing_since is not None:
        yield Wait(client, purpose, failing_since, last_failure)


def _find_writer_waits(history: History) -> Iterator[Wait]:
    sends = history.sends
    rows: dict[tuple[str, int], array[int]] = defaultdict(lambda: array("q"))
    for row, client in enumerate(sends.client):
        is_first_of_batch = row == 0 or sends.op[row] != sends.op[row - 1]
        if is_first_of_batch and client in history.writers:
            rows[history.writers[client], sends.partition[row]].append(row)
    for (writer, partition), writer_rows in rows.items():
        attempts = (
            ClientAttempt(sends.invoked[row], sends.returned[row], sends.outcome[row] == Outcome.OK)
            for row in writer_rows
        )
        yield from _waits_from_attempts(writer, f"to write to {history.name(partition)}", attempts)


def _find_reader_waits(history: History) -> Iterator[Wait]:
    polls = history.polls
    names = _reader_client_names(history)
    last_read: dict[tuple[str, int], int] = defaultdict(int)
    for reader, partition, time, value in zip(polls.reader, polls.partition, polls.time, polls.value, strict=True):
        key = names[reader], partition
        if time - last_read[key] >= SHORTEST_US:
            begin = max(last_read[key], _find_write_time(history, value))
            yield Wait(names[reader], f"to read {history.name(partition)}", begin, time)
        last_read[key] = time


def _find_group_waits(history: History, group: Group) -> Iterator[Wait]:
    logs = {history.name(partition): log for partition, log in history.final.items()}
    last_read: dict[str, int] = defaultdict(int)
    for given in group.given:
        if given.partition in logs and (value := logs[given.partition].at(given.offset)) is not None:
            begin = max(last_read[given.partition], _find_write_time(history, value))
            yield Wait(group.name, f"to read {given.partition}", begin, given.time)
        last_read[given.partition] = given.time


def _find_queue_waits(history: History, queue: Queue) -> Iterator[Wait]:
    """Yield the waits for first deliveries. Others, and those of an ordered queue, may rightly wait for a lease."""
    if queue.ordered:
        return
    # Until a worker settles a message, all workers may be busy.
    activity = sorted(
        [
            0,
            *(delivery.time for delivery in queue.deliveries),
            *(settlement.invoked for settlement in queue.settlements),
        ]
    )
    for first, *_ in queue.deliveries_by_message.values():
        if first.attempt == 1:
            idle_since = activity[bisect_left(activity, first.time) - 1]
            begin = max(idle_since, _find_write_time(history, first.value), history.due.get(first.value, 0))
            yield Wait(f"the workers of {queue.name}", "for a message", begin, first.time)


def _find_worker_waits(queue: Queue) -> Iterator[Wait]:
    for delivery in queue.deliveries:
        for settlement in queue.settlements_of(delivery):
            if settlement.returned != NEVER:  # otherwise a fault has killed the worker
                yield Wait(delivery.client, "to settle a message", settlement.invoked, settlement.returned)


def _find_write_time(history: History, value: int) -> int:
    row = history.find_send_row(value)
    return NEVER if row < 0 else history.sends.returned[row]


def _reader_client_names(history: History) -> list[str]:
    return [session.rpartition(" session ")[0] for session in history.readers.names]
