"""Chooses the objects of the Python reference, and divides them into pages."""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Iterable
from typing import Any

import raftmq.client
from raftmq.client import blocking
from raftmq.client._net.router import AdminApiBase
from raftmq.sim import Cluster
from tools.manual.markdown import page
from tools.manual.references.python_objects import describe

CLIENT_PAGE = "docs/reference/python/client.md"

_MAIN = (
    "connect", "Client", "Producer", "Consumer", "GroupConsumer", "QueueWorker", "QueueMessage", "Transaction", "Table",
    "Requester",
)  # fmt: skip


def pages() -> dict[str, str]:
    main = [getattr(raftmq.client, name) for name in _MAIN]
    parts = [part for part in AdminApiBase.__subclasses__() if _is_public(part)]
    facades = [value for name in blocking.__all__ if _is_public(value := getattr(blocking, name))]
    exported = [value for name in raftmq.client.__all__ if inspect.isclass(value := getattr(raftmq.client, name))]
    types = _with_named_types([*exported, *parts]) - {*main, *parts}
    return {
        CLIENT_PAGE: _page(
            "Python client",
            "Start with `raftmq.connect`. The [Python guide](../../build/python.md) has an example of each "
            "class, and [Errors](../errors.md) lists the exceptions.",
            main,
        ),
        "docs/reference/python/administration.md": _page(
            "Python administration",
            "A client has these objects as attributes, such as `client.admin` and `client.queues`.",
            _by_name(parts),
        ),
        "docs/reference/python/types.md": _page(
            "Python types", "The client's methods accept and return these types.", _by_name(types)
        ),
        "docs/reference/python/blocking.md": _page(
            "Blocking Python client",
            "`raftmq.blocking.connect` takes the arguments of [`raftmq.connect`](client.md), and returns a client "
            "whose methods block. Methods without a description here behave as in the asyncio client.",
            _by_name(value for value in facades if inspect.isclass(value)),
        ),
        "docs/reference/python/simulator.md": _page(
            "Simulated cluster",
            "Use `raftmq.sim.Cluster` to [test your application](../../build/clients.md#testing-your-application).",
            [Cluster],
        ),
    }


def _page(title: str, introduction: str, objects: Iterable[Any]) -> str:
    return page([f"# {title}", introduction, *(block for value in objects for block in describe(value))])


def _by_name(objects: Iterable[type]) -> list[type]:
    return sorted(objects, key=lambda value: value.__name__)


def _is_public(value: Any) -> bool:
    module = getattr(value, "__module__", "")
    return module.startswith("raftmq.client.") and "._" not in module and not getattr(value, "_is_protocol", False)


def _with_named_types(classes: list[type]) -> set[type]:
    """Add the client's classes that are named in annotations of public methods and fields, recursively."""
    found: set[type] = set()
    while classes:
        if (current := classes.pop()) in found:
            continue
        found.add(current)
        annotations = [annotation for name, annotation in inspect.get_annotations(current).items() if name[0] != "_"]
        for name, method in inspect.getmembers(current, inspect.isfunction):
            if name[0] != "_":
                annotations.extend(method.__annotations__.values())
        namespace = vars(sys.modules[current.__module__])
        named = (namespace.get(word) for word in re.findall(r"\w+", str(annotations)))
        classes.extend(value for value in named if inspect.isclass(value) and _is_public(value))
    return found
