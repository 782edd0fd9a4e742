"""Chooses the objects of the Python reference, and divides them into pages."""

from __future__ import annotations

import inspect
from collections.abc import Iterable
from typing import Any

import raftmq.client
from raftmq.client import blocking
from raftmq.client.net.router import AdminApiBase
from raftmq.sim import Cluster
from tools.manual.markdown import page
from tools.manual.references.python_objects import describe

CLIENT_PAGE = "docs/reference/python/client.md"

_MAIN = (
    "connect", "Client", "Producer", "Consumer", "GroupConsumer", "QueueWorker", "QueueMessage", "Transaction", "Table",
    "Requester", "every", "encode_value",
)  # fmt: skip


def pages() -> dict[str, str]:
    main = [getattr(raftmq.client, name) for name in _MAIN]
    facades = [value for name in blocking.__all__ if inspect.isclass(value := getattr(blocking, name))]
    exported = [value for name in raftmq.client.__all__ if inspect.isclass(value := getattr(raftmq.client, name))]
    parts = [value for value in exported if issubclass(value, AdminApiBase)]
    types = set(exported) - {*main, *parts}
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
            _by_name(facades),
        ),
        "docs/reference/python/simulator.md": _page(
            "Simulated cluster",
            "Use `raftmq.sim.Cluster` to [test your application](../../build/python.md#testing-your-application).",
            [Cluster],
        ),
    }


def _page(title: str, introduction: str, objects: Iterable[Any]) -> str:
    return page([f"# {title}", introduction, *(block for value in objects for block in describe(value))])


def _by_name(objects: Iterable[type]) -> list[type]:
    return sorted(objects, key=lambda value: value.__name__)
