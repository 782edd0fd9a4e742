"""A saturated node names its heaviest users in the status, an alert, its diagnosis and its metrics."""

from __future__ import annotations

import asyncio
import json
import re
import shlex
from dataclasses import replace
from typing import Any

import pytest
from rich.console import Console
from typer.main import get_command

from raftmq.cli import status_formatting
from raftmq.cli.commands.access import quota
from raftmq.cli.commands.operations import connection
from raftmq.common import rpc_methods
from raftmq.common.auth.principals import NODE
from raftmq.common.protobuf_conversion import from_message
from raftmq.health import protobuf_conversion
from raftmq.health.assessment import ClusterSnapshot, Level, health
from raftmq.health.types import Saturation, UserLoad
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.monitoring import alerts, diagnostics
from raftmq.node.monitoring.saturation import MEMORY_WAIT_S, NAME_MAX, describe_saturation, is_saturated
from raftmq.node.scheduling.load_history import KEPT_S, SATURATED_SECONDS, Client, WorkClass
from raftmq.node.scheduling.memory_budget import MemoryBudget, Purpose, Reservation
from raftmq.node.scheduling.scheduler import Flow, Scheduler
from raftmq.server.observe import metrics
from raftmq.v1 import cluster_pb2, monitoring_pb2
from tests.node.controller.nodes import running
from tests.support.monitoring.explaining import snapshot
from tests.support.observe.alerts import read, samples

MB = 1_000_000
REPLAY = UserLoad("replay", 0.9, 12 * MB, 50, "kafka 10.0.0.7:51234")
BACKGROUND = UserLoad("", 0.1, 0, 1, "background tasks", can_have_quota=False)


def overload(scheduler: Scheduler, costs_s: dict[tuple[str, str], float]) -> None:
    """Record steps that waited for half a second, in enough seconds to saturate the node."""
    now_s = scheduler.clock()
    for second in range(SATURATED_SECONDS):
        for client, cost_s in costs_s.items():
            scheduler.history.add(now_s + second, Client(*client), WorkClass.NEW, 0.5, cost_s)


def reserve(budget: MemoryBudget, scheduler: Scheduler, user: str, size: int) -> Reservation:
    reservation = Reservation(budget, Purpose.RESPONSES, Flow(scheduler, user, f"amqp {user}:1"))
    reservation.resize(size)
    return reservation


def report(scheduler: Scheduler, budget: MemoryBudget) -> Saturation:
    return from_message(Saturation, describe_saturation(scheduler, budget))


def with_saturated_node(*users: UserLoad) -> ClusterSnapshot:
    """Return a snapshot of a healthy cluster, except that node 2 is saturated."""
    well = snapshot()
    assert well.survey is not None
    views = dict(well.survey.views)
    views[2] = replace(views[2], view=replace(well.node_views[2], saturation=Saturation(1_500, 0, users)))
    return replace(well, survey=replace(well.survey, views=views))


async def test_cpu_saturated_node_names_its_three_heaviest_users() -> None:
    scheduler = Scheduler(lambda: 100.0)
    budget = MemoryBudget()
    reserve(budget, scheduler, "billing", MB)
    reserve(budget, scheduler, "idle", 9 * MB)
    costs_s = {
        ("billing", "amqp billing:1"): 5.0,
        ("replay", "kafka a:1"): 3.0,
        ("replay", "kafka a:2"): 5.0,
        ("", "background tasks"): 2.0,
        ("quiet", "grpc b:1"): 1.0,
    }
    overload(scheduler, costs_s)
    assert report(scheduler, budget) == Saturation(
        cpu_wait_ms=500,
        memory_wait_ms=0,
        users=(
            UserLoad("replay", 8 / 16, 0, 2, "kafka a:2"),
            UserLoad("billing", 5 / 16, MB, 1, "amqp billing:1"),
            UserLoad("", 2 / 16, 0, 1, "background tasks", can_have_quota=False),
        ),
    )


async def test_saturation_report_omits_users_with_negligible_load() -> None:
    scheduler = Scheduler(lambda: 100.0)
    overload(scheduler, {("replay", "kafka a:1"): 1.0, ("operator", "grpc b:1"): 0.001})
    assert [one.user for one in report(scheduler, MemoryBudget()).users] == ["replay"]


async def test_node_is_not_reported_as_overloaded_after_one_slow_request_or_once_the_load_has_gone() -> None:
    scheduler = Scheduler(lambda: 100.0)
    budget = MemoryBudget()
    scheduler.history.add(100.0, Client("replay", "kafka a:1"), WorkClass.NEW, 5.0, 1.0)
    assert describe_saturation(scheduler, budget) is None
    overload(scheduler, {("replay", "kafka a:1"): 1.0})
    assert is_saturated(scheduler, budget)
    scheduler.clock = lambda: 100.0 + KEPT_S
    assert describe_saturation(scheduler, budget) is None


async def test_long_wait_for_memory_marks_a_node_as_overloaded_and_ranks_its_users_by_memory_use(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    loop = asyncio.get_running_loop()
    now_s = float(int(loop.time()) + 1)
    monkeypatch.setattr(loop, "time", lambda: now_s)
    scheduler = Scheduler(lambda: 100.0)
    budget = MemoryBudget(10 * MB)
    scheduler.history.add(100.0, Client("busy", "grpc b:1"), WorkClass.NEW, 0.001, 1.0)
    hoard = reserve(budget, scheduler, "hoarder", 10 * MB)
    waiting = asyncio.create_task(reserve(budget, scheduler, "victim", 0).acquire(MB))
    await asyncio.sleep(0)
    assert not is_saturated(scheduler, budget)
    now_s += MEMORY_WAIT_S
    found = report(scheduler, budget)
    assert (found.cpu_wait_ms, found.memory_wait_ms) == (0, 1_000)
    assert [(one.user, one.reserved_bytes) for one in found.users] == [("hoarder", 10 * MB)]
    hoard.release()
    await waiting
    assert not is_saturated(scheduler, budget)


@pytest.mark.parametrize("name", ["red\x1b[31m\nhealthy", "\u202eevil", "half \ud800 a pair", "x" * 10_000])
async def test_saturation_report_sanitizes_and_truncates_user_names(name: str) -> None:
    scheduler = Scheduler(lambda: 100.0)
    overload(scheduler, {(name, name): 1.0})
    [user] = report(scheduler, MemoryBudget()).users
    assert user.user == user.busiest_connection
    assert user.user.isprintable()
    assert len(user.user) <= NAME_MAX
    assert not user.can_have_quota


def test_overloaded_node_degrades_cluster_health_and_raises_one_alert_naming_its_busiest_users() -> None:
    saturated = with_saturated_node(REPLAY, BACKGROUND)
    state = health(saturated)
    [alert] = alerts.node_alerts(saturated)
    diagnosis = diagnostics.explain_node(saturated, 2)
    assert diagnosis is not None
    assert state.level is diagnosis.level is Level.DEGRADED
    assert (alert.node_id, alert.urgency) == (2, monitoring_pb2.URGENCY_SOON)
    assert "replay" not in alert.title, "the console identifies an alert by its title"
    for text in (state.reasons[0], alert.detail, " ".join([diagnosis.cause, *diagnosis.evidence])):
        assert all(value in text for value in ("1.5 s", "replay", "90%", "12.0 MB", "50", "kafka 10.0.0.7:51234"))
    document = json.loads(json.dumps(status_formatting.as_json(saturated), default=str))
    assert list(document["saturated_nodes"]) == ["2"]
    assert document["saturated_nodes"]["2"]["users"][0] == {
        "user": "replay",
        "time_share": 0.9,
        "reserved_bytes": 12 * MB,
        "connections": 50,
        "busiest_connection": "kafka 10.0.0.7:51234",
        "can_have_quota": True,
    }


def test_cluster_status_output_prints_rich_markup_in_a_user_name_literally() -> None:
    name = "[/][blink]:smile:"
    console = Console(width=1_000)
    with console.capture() as captured:
        console.print(status_formatting.render(with_saturated_node(replace(REPLAY, user=name))))
    assert name in captured.get()


def suggested_commands(user: UserLoad) -> list[str]:
    diagnosis = diagnostics.explain_node(with_saturated_node(user), 2)
    assert diagnosis is not None
    return [command for _, command in diagnosis.steps]


def parameters(app: Any, command: str) -> dict[str, Any]:
    """Parse a suggested command as a shell and the command line would."""
    _, _, verb, *words = shlex.split(command)
    group: Any = get_command(app)
    return dict(group.commands[verb].make_context(verb, ["5" if word == "N" else word for word in words]).params)


@pytest.mark.parametrize("name", ["replay", "@ipv4:10.0.0.7", "--help", "a;b'$(c)"])
def test_overloaded_node_warning_suggests_a_quota_command_for_its_busiest_user(name: str) -> None:
    user = replace(REPLAY, user=name)
    command = suggested_commands(user)[0]
    found = parameters(quota.app, command)
    assert (found["client"], found["requests"]) == (name, 5)
    assert command in health(with_saturated_node(user)).reasons[0]


def test_overload_warning_suggests_a_default_quota_if_the_busiest_users_name_is_invalid_for_a_quota() -> None:
    command = suggested_commands(replace(REPLAY, user="Ada Lovelace", can_have_quota=False))[0]
    assert parameters(quota.app, command)["client"] is None


def test_overloaded_node_warning_suggests_listing_the_connections_of_the_busiest_address() -> None:
    [command] = re.findall(r"'(raftmq connection list .*?)'", health(with_saturated_node(REPLAY)).reasons[0])
    assert parameters(connection.app, command)["text"] == "10.0.0.7:51234"


def test_node_overloaded_by_background_work_suggests_only_the_cluster_balance_command() -> None:
    assert suggested_commands(BACKGROUND) == ["raftmq cluster balance"]


def test_rpcs_that_name_a_nodes_busiest_users_require_the_permission_to_list_connections() -> None:
    for method in (rpc_methods.DESCRIBE_CLUSTER, rpc_methods.LIST_CONCERNS, rpc_methods.GET_OVERVIEW):
        assert method.needs == rpc_methods.LIST_CONNECTIONS.needs


def test_saturated_node_stays_ready_and_shows_in_describe_and_metrics() -> None:
    with running() as cluster:
        assert read(cluster, 2, metrics.NODE_SATURATED) == 0
        overload(cluster.node_core(2).scheduler, {("replay", "kafka a:1"): 1.0})

        async def describe() -> cluster_pb2.DescribeClusterResponse:
            request = cluster_pb2.DescribeClusterRequest(node_id=2)
            context = CallContext.for_new_call(5_000, NODE)
            return await cluster.node_core(1).dispatcher.call(rpc_methods.DESCRIBE_CLUSTER, request, context)

        view = protobuf_conversion.cluster(cluster.do(1, describe())).view
        assert view is not None
        assert view.saturation is not None
        assert (view.saturation.users[0].user, view.unready) == ("replay", ())
        assert [read(cluster, node, metrics.NODE_SATURATED) for node in (1, 2)] == [0, 1]
        waited_s = {
            sample.labels["class"]: sample.value
            for sample in samples(cluster, 2, metrics.SCHEDULER_WAIT)
            if sample.name.endswith("_sum")
        }
        assert waited_s["releasing"] < 0.5 * SATURATED_SECONDS <= waited_s["new"]


def test_metrics_report_memory_use_by_purpose_and_total_capacity_when_no_memory_limit_is_set() -> None:
    with running() as cluster:
        node_core = cluster.node_core(1)
        budget = node_core.local_partitions.budget
        budget.capacity = 100 * MB
        budget.state_bytes = 11
        budget.others = lambda: 22
        budget.take(33, Purpose.SESSIONS)
        found = {sample.labels["purpose"]: sample.value for sample in samples(cluster, 1, metrics.MEMORY_BY_PURPOSE)}
        unused = ["requests", "publishes", "copies", "blocked", "transactions", "reads", "responses", "queue_cache"]
        assert found == dict.fromkeys(unused, 0) | {
            "state": 11,
            "waiting_entries": 22,
            "sessions": 33,
            "tail_cache": node_core.replicas.tails.total,
        }
        assert read(cluster, 1, metrics.MEMORY_CAPACITY) == read(cluster, 1, metrics.MEMORY_ALLOWED) == 100 * MB


async def test_no_quota_is_advised_when_other_programs_take_the_cpu() -> None:
    elapsed_s = 0.0

    def wait_for_a_core() -> None:
        nonlocal elapsed_s
        elapsed_s += 0.5

    scheduler = Scheduler(lambda: elapsed_s, work_clock=lambda: 0.0)
    scheduler.start()
    flow = Flow(scheduler, "tiny", "grpc a:1")
    done = asyncio.Event()
    for step in [wait_for_a_core] * 10 + [done.set]:
        flow.defer(step, WorkClass.NEW)
    await done.wait()
    found = report(scheduler, MemoryBudget())
    assert found.cpu_wait_ms
    assert not found.users
    assert "raftmq quota" not in str(health(with_saturated_node(*found.users)))
