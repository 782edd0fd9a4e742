"""Chooses the objects of the Python reference, and divides them into pages."""

from __future__ import annotations

import inspect
from collections.abc import Iterable

import raftmq.client
from raftmq.client import blocking
from raftmq.client.net.router import AdminApiBase
from tools.manual.markdown import page
from tools.manual.references.python_names import Name, find, with_used_types
from tools.manual.references.python_objects import describe

CLIENT_PAGE = "docs/reference/python/client.md"

_MAIN = (
    "connect", "Client", "Producer", "Consumer", "GroupConsumer", "QueueWorker", "QueueMessage", "Transaction", "Table",
    "Requester", "every", "encode_value",
)  # fmt: skip
_INTERNAL = {Name("TransactionProducer", "raftmq.client.transactions.producer")}
"""Types that a signature names, although applications do not use them."""


def pages() -> dict[str, str]:
    main = _find_all(_MAIN, "raftmq.client")
    facades = _find_all(blocking.__all__, blocking.__name__)
    exported = _find_all((name for name in raftmq.client.__all__ if name != "blocking"), "raftmq.client")
    errors = _find_all(("Exhausted", "Outcome", "RaftmqError"), "raftmq.errors")
    public = with_used_types([*exported, *facades, *errors])
    parts = {name for name in public if inspect.isclass(name.value) and issubclass(name.value, AdminApiBase)}
    types = public - {*main, *facades, *parts, *_INTERNAL}
    return {
        CLIENT_PAGE: _page(
            "Python client",
            "Start with `raftmq.connect`. The [Python guide](../../build/python.md) has an example of each "
            "class, and [Errors](../errors.md) lists the exceptions of `raftmq.errors`. `raftmq.__version__` is the "
            "version of the installed package.",
            [*main, Name("load_definitions", "raftmq.definitions_file")],
        ),
        "docs/reference/python/administration.md": _page(
            "Python administration",
            "A client has these objects as attributes, such as `client.admin` and `client.queues`.",
            sorted(parts),
        ),
        "docs/reference/python/types.md": _page(
            "Python types",
            "The client's methods accept and return these types. Those that `raftmq.client` does not export appear "
            "only in signatures and results, and need no import.",
            sorted(types),
        ),
        "docs/reference/python/blocking.md": _page(
            "Blocking Python client",
            "`raftmq.blocking` has the [client](client.md) with methods that block. "
            "Methods without a description here behave as in the asyncio client.",
            sorted(facades),
        ),
        "docs/reference/python/simulator.md": _page(
            "Simulated cluster",
            "Use `raftmq.sim.Cluster` to [test your application](../../build/python.md#testing-your-application).",
            _find_all(["Cluster"], "raftmq.sim"),
        ),
    }


def _page(title: str, introduction: str, names: Iterable[Name]) -> str:
    return page([f"# {title}", introduction, *(block for name in names for block in describe(name))])


def _find_all(names: Iterable[str], module: str) -> list[Name]:
    found = {name: find(name, module) for name in names}
    assert all(found.values()), found
    return [name for name in found.values() if name]
