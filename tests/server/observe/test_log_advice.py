"""Every warning and error in a node's log says what it means and what to do."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftmq.server.observe.log_advice import ADVICE

pytestmark = pytest.mark.extended

PACKAGE = Path(__file__).parents[3] / "raftmq"
NO_NODE = ("client", "cli", "mirror", "chaos", "sim")
"""What runs elsewhere than in a node."""
WORDS = {"full": {"partition is full", "queue group is full"}}
"""The possible values of each variable that selects an event at its logging call."""


def failures() -> Iterator[tuple[str, str]]:
    """Yield (location, event) for every warning or error that a node can log."""
    for path in sorted(PACKAGE.rglob("*.py")):
        if path.relative_to(PACKAGE).parts[0] in NO_NODE:
            continue
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and _is_failure(node.func):
                what = node.args[0]
                events = {what.value} if isinstance(what, ast.Constant) else WORDS[ast.unparse(what)]
                yield from ((f"{path.name}:{node.lineno}", str(event)) for event in events)


def _is_failure(call: ast.Attribute) -> bool:
    is_logger = isinstance(call.value, ast.Name) and call.value.id in ("_log", "log")
    return is_logger and call.attr in ("warning", "error", "critical", "exception")


def test_every_warning_and_error_log_event_has_troubleshooting_advice_for_operators() -> None:
    found = list(failures())
    assert len(found) > 30
    assert [(where, event) for where, event in found if event not in ADVICE] == [], "say it in observe/log_advice.py"
