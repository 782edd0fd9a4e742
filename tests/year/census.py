"""Counts everything that a simulated node holds: rows, files, tasks, timers and objects in memory.

The objects are found by following references from the node's tasks and timers, so a new part of the broker is counted
without being registered here. The items of a container count towards the attribute that leads to it, such as
``Coordinator._sessions``, summed over all instances of that class.
"""

from __future__ import annotations

import asyncio
import gc
from collections import Counter, deque
from collections.abc import Container, Iterator, Mapping
from contextvars import Context
from dataclasses import dataclass, field
from enum import Enum
from functools import cache
from types import CodeType, CoroutineType, FunctionType, ModuleType

from google.protobuf.message import Message

from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.immutable_maps import SharedMap
from raftmq.testing.sim.world.event_loop import Handle
from raftmq.testing.sim.world.memory_files import MemoryFiles
from raftmq.testing.sim.world.memory_store import MemoryStore
from raftmq.testing.sim.world.node import NodeProcess, ObservedCore, SimNode

CONTAINERS = (dict, list, set, frozenset, tuple, deque)
LEAVES = (type, ModuleType, CodeType, Enum, Context, int, float, type(None), MemoryStore, MemoryFiles)


@dataclass
class Census:
    """What one node holds."""

    counts: Counter[str] = field(default_factory=Counter)
    """The number of things in each place."""
    names: dict[str, str] = field(default_factory=dict)
    """For each place that holds a marked name, one such name and the references that lead to it."""


def take_census(node: SimNode, mark: str, caches: Container[str]) -> Census:
    """Count what a running node holds, and find the names that contain `mark`.

    Of the places in `caches`, only the entries are counted, and not what is inside them.
    """
    census = Census()
    for place, thing in _on_disk(node):
        census.counts[place] += 1
        _note_name(census, (place,), thing, mark)
    _count_memory(node.process, census, mark, caches)
    return census


def _note_name(census: Census, path: tuple[str, ...], text: str | bytes | bytearray, mark: str) -> None:
    at = text.find(mark if isinstance(text, str) else mark.encode())
    if at >= 0:
        census.names.setdefault(path[-1], f"{text[at : at + 30]!r} through {' > '.join(path[1:] or path)}")


def _on_disk(node: SimNode) -> Iterator[tuple[str, bytes]]:
    image = node.store._image
    for place, things in (("replicas", image.rows), ("logs", image.logs), ("states", image.states)):
        yield from ((f"disk: {place}", b"") for _ in things)
    for log in image.logs.values():
        yield from (("disk: log entries", b"") for _ in log.entries)
    for rows in image.states.values():
        yield from ((f"disk: {kind.name} rows", key + value) for (kind, key), value in rows.items())
    for held in image.held.values():
        yield from (("disk: held rows", key + value) for key, value in held.values.items())
    yield from (("disk: node rows", key + value) for key, value in image.node.items())
    yield from (("disk: segment files", b"") for _ in node.store.disk.files.names())


def _count_memory(process: NodeProcess, census: Census, mark: str, caches: Container[str]) -> None:
    """Walk breadth first, so that a shared container counts towards the attribute that is nearest to the roots."""
    tasks = sorted(asyncio.all_tasks(process.loop), key=_name_of_task)
    timers = [handle for _, _, handle in process.loop._timers if not handle.cancelled()]
    census.counts.update(f"task: {_name_of_task(task)}" for task in tasks)
    census.counts["timers"] = len(timers)
    roots = (process.core, *process.listeners.values(), process.node.logs, *tasks, *timers)
    waiting: deque[tuple[tuple[str, ...], object]] = deque((("root",), root) for root in roots)
    seen: dict[int, object] = {}  # the values keep temporary objects alive, so that no id is used twice
    while waiting:
        path, thing = waiting.popleft()
        place = path[-1]
        if place in caches:
            census.counts[place] += _entries(thing)
        elif isinstance(thing, str | bytes | bytearray):
            _note_name(census, path, thing, mark)
            census.counts[place] += len(thing) if isinstance(thing, bytearray) else 0
        elif type(thing) is MetadataImage and thing is not process.core.controller.image:
            census.counts["outdated metadata images"] += id(thing) not in seen
            seen[id(thing)] = thing
        elif id(thing) not in seen and _is_followed(type(thing)):
            seen[id(thing)] = thing
            if isinstance(thing, Message):
                waiting.append((path, thing.SerializePartialToString()))
                continue
            if isinstance(thing, CONTAINERS) and not hasattr(thing, "_fields"):
                census.counts[place] += len(thing)
            for further, other in _references(place, thing):
                waiting.append((path if further is place else (*path, further), other))


def _entries(cache: object) -> int:
    return len(cache) if isinstance(cache, (*CONTAINERS, Mapping)) else int(cache is not None)


def _name_of_task(task: asyncio.Task[object]) -> str:
    return task.get_coro().cr_code.co_qualname


@cache
def _is_followed(kind: type) -> bool:
    """The simulator's own objects remember the whole run, and loggers are shared by all nodes."""
    if kind in (ObservedCore, Handle):
        return True
    return not issubclass(kind, LEAVES) and not kind.__module__.startswith(
        ("raftmq.testing", "tests", "structlog", "logging", "_pytest")
    )


@cache
def _slots(kind: type) -> tuple[str, ...]:
    return tuple(name for base in kind.__mro__ for name in vars(base).get("__slots__", ()) if name[:2] != "__")


def _references(place: str, thing: object) -> Iterator[tuple[str, object]]:
    """Yield the objects that `thing` refers to, each with the place that it counts towards."""
    kind = type(thing)
    if kind is SharedMap:  # it also holds a bounded history of its changes
        yield place, dict(thing.items())
        return
    if isinstance(thing, dict):
        yield from ((place, part) for item in thing.items() for part in item)
    elif isinstance(thing, CONTAINERS):
        yield from ((place, item) for item in thing)
    elif isinstance(thing, FunctionType):  # its globals would lead to every module
        yield from ((place, cell) for cell in thing.__closure__ or ())
    elif isinstance(thing, CoroutineType):
        variables = {} if thing.cr_frame is None else thing.cr_frame.f_locals
        yield from ((f"{thing.__qualname__}: {name}", value) for name, value in variables.items())
        yield place, thing.cr_await
    elif not kind.__module__.startswith("raftmq"):
        yield from ((place, other) for other in gc.get_referents(thing) if not _is_namespace(other))
    if kind.__module__.startswith("raftmq"):
        for name in (*getattr(thing, "__dict__", ()), *_slots(kind)):
            if (further := f"{kind.__name__}.{name}") != "ObservedCore.orders":  # the simulator's own record
                yield further, getattr(thing, name, None)


def _is_namespace(thing: object) -> bool:
    return type(thing) is dict and "__name__" in thing
