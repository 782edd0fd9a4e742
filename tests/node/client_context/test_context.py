"""The client context: retries, metrics, the audit log, and calls with the node's rights."""

from __future__ import annotations

import pkgutil
import re
import tomllib
from collections.abc import Awaitable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftmq import errors, protocols
from raftmq.common import rpc_methods
from raftmq.common.auth.principals import NODE, Caller
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.client_context import ClientContext, context
from raftmq.protocols import privileged_calls
from raftmq.v1 import admin_pb2, broker_pb2

ANN = Caller.user("ann")


class FakeBroker:
    """Stands in for the dispatcher, its authorizer and the metrics. Its first calls raise `failures`."""

    def __init__(self, *failures: errors.RaftmqError) -> None:
        self._failures = list(failures)
        self.quotas = SimpleNamespace(active=False)
        self.authorizer = self
        self.callers: list[Caller] = []
        self.audited: list[Caller] = []
        self.counted: list[str] = []

    async def call(self, _name: str, _request: Any, call: CallContext, _on_routed: object) -> None:
        self.callers.append(call.caller)
        if self._failures:
            raise self._failures.pop(0)

    def audit_call(self, _name: str, _request: Any, caller: Caller, operation: Awaitable[Any]) -> Awaitable[Any]:
        self.audited.append(caller)
        return operation

    def add(self, _name: str, outcome: str) -> None:
        self.counted.append(outcome)


def client_of(broker: Any) -> ClientContext:
    return ClientContext(SimpleNamespace(_dispatcher=broker), broker, "10.0.0.1", ANN)


async def test_protocol_handler_call_is_retried_in_a_failover_but_counted_and_audited_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(context, "RETRY_PAUSE_S", 0)
    kinds = (errors.NoLeader, errors.NotLeader, errors.DeadlineExceeded, errors.NotEnoughReplicas)
    broker = FakeBroker(*(kind("not now") for kind in kinds))
    await client_of(broker).call(rpc_methods.CREATE_TOPIC, admin_pb2.CreateTopicRequest(), 600_000, retry=True)
    assert (broker.callers, broker.audited, broker.counted) == ([ANN] * 5, [ANN], ["OK"])


@pytest.mark.parametrize("kind", [errors.NotEnoughReplicas, errors.QueueFull, errors.Overloaded, errors.UnknownTopic])
async def test_protocol_handler_call_is_not_retried_on_back_pressure_or_a_permanent_error(
    kind: type[errors.RaftmqError],
) -> None:
    broker = FakeBroker(kind("no"))
    with pytest.raises(kind):
        await client_of(broker).call(rpc_methods.PRODUCE, broker_pb2.ProduceRequest(), retry=True)
    assert broker.counted == [kind.reason]


async def test_protocol_handler_call_raises_no_leader_if_its_deadline_leaves_no_time_to_retry() -> None:
    with pytest.raises(errors.NoLeader):
        await client_of(FakeBroker(errors.NoLeader("none"))).call(
            rpc_methods.PRODUCE, broker_pb2.ProduceRequest(), 500, retry=True
        )


async def test_privileged_call_on_a_clients_behalf_allows_only_listed_rpcs_and_is_audited_as_that_client() -> None:
    broker = FakeBroker()
    client = client_of(broker)
    elevated = client.with_node_permissions(privileged_calls.AMQP_DECLARE_QUEUE)
    await elevated.call(rpc_methods.CREATE_TOPIC, admin_pb2.CreateTopicRequest())
    with pytest.raises(AssertionError, match="does not cover"):
        await elevated.call(rpc_methods.DELETE_TOPIC, admin_pb2.DeleteTopicRequest())
    assert (broker.callers, broker.audited, client.caller) == ([NODE], [ANN], ANN)


def test_protocol_handlers_never_use_the_dispatcher_or_the_privileges_of_the_node_directly() -> None:
    root = Path(protocols.__file__).parent
    found = [
        path
        for path in root.rglob("*.py")
        if re.search(r"import .*\bNODE\b|callers\.NODE|\._dispatcher|\._calls\.", path.read_text("utf-8"))
    ]
    assert found == []


def test_import_contract_of_the_front_ends_names_every_other_part_of_the_node() -> None:
    root = Path(protocols.__file__).parents[2]
    contracts = tomllib.loads((root / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    (contract,) = (found for found in contracts if found.get("source_modules") == ["raftmq.protocols"])
    parts = {module.name for module in pkgutil.iter_modules([str(root / "raftmq/node")])}
    allowed = {"client_context", "net", "scheduling", "background_tasks"}
    assert set(contract["forbidden_modules"]) == {f"raftmq.node.{name}" for name in parts - allowed}
