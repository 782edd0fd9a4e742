"""A real node rejects each invalid request of table.py with the expected reason, changes nothing, and serves the next
one."""

from __future__ import annotations

import pytest

from raftmq.errors import Outcome
from tests.hostile.node import METHODS, Node
from tests.hostile.rows import Row
from tests.hostile.table import ROWS

pytestmark = pytest.mark.integration

MEMORY_MIB = 96
"""What the whole table may leave behind: caches and fragments, no request."""


def test_every_grpc_method_has_an_invalid_request_case() -> None:
    """Methods whose requests cannot be invalid are exempt."""
    asks = {name for name, method in METHODS.items() if method.input_type.fields}
    blamed = {row.method for row in ROWS if row.field}
    harmless = {
        "/raftmq.internal.v1.Peer/Identify", "/raftmq.v1.Admin/ListTopics", "/raftmq.v1.Access/ListRules",
        "/raftmq.v1.Cluster/Balance", "/raftmq.v1.Access/ListAccessKeys", "/raftmq.v1.Admin/ListPolicies",
        "/raftmq.v1.Access/ListUsers",
    }  # fmt: skip
    assert asks - blamed == harmless, "give each a row in table.py"


def test_invalid_grpc_requests_are_rejected_with_their_reason_and_change_nothing(node: Node) -> None:
    """One test runs all rows, and reports every unexpected response at the end.

    A node per row would take a minute, and a shared node also exposes state that one row leaves behind.
    """
    for row in ROWS[:40]:
        node.call(row.method, row.messages)
    before = node.memory_mib()
    state = node.state()
    wrong = [f"{row}: {fault}" for row in ROWS if (fault := _fault(node, row, state)) is not None]
    assert wrong == []
    assert node.memory_mib() - before < MEMORY_MIB


def _fault(node: Node, row: Row, state: object) -> str | None:
    """Describe what is wrong with the response to `row`, if anything. `state` is the node's replicated state, which
    must not change."""
    error = node.call(row.method, row.messages).error
    assert node.state() == state, row
    node.canary()
    if error is None:
        return "it was accepted"
    actual = (error.reason, error.field)
    if actual != (row.reason, row.field):
        return f"{actual} instead of {(row.reason, row.field)}: {error.message}"
    if error.outcome is not Outcome.NOT_APPLIED:
        return f"the outcome is {error.outcome}"
    return None if error.message else "it does not say what was expected"
