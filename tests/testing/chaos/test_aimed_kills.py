"""Tests that an aimed kill fires only on its target's own calls, and that the evidence names the caller."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml

from raftmq.node.broker.dispatch.client_activity import ClientActivity
from raftmq.testing.chaos import proxies, topology
from raftmq.testing.chaos.application.client_calls import MessageSpan
from raftmq.testing.chaos.application.runner import Application
from raftmq.testing.chaos.application.sessions import ClientSocket
from raftmq.testing.chaos.application.traced_node import Tracer
from raftmq.testing.chaos.application.triggers import MessageEvent, Trigger, TriggerFiles
from raftmq.testing.chaos.experiment import Experiment, parse
from raftmq.testing.chaos.faults.application import KillAtMomentFault, StrikeApplicationFault
from raftmq.testing.chaos.faults.base import NotAsPlanned
from raftmq.testing.chaos.faults.processes import wait_until_stopped
from raftmq.testing.chaos.proxies import Proxies
from raftmq.testing.chaos.verdict import RunOutcome
from raftmq.testing.cluster_launcher import HOST, free_ports
from tests.testing.chaos import short_runs

needs_toxiproxy = pytest.mark.skipif(proxies.why_missing() is not None, reason=proxies.why_missing() or "")


@contextmanager
def client_process(port: int) -> Iterator[tuple[int, int]]:
    """Yield the id of a new session that holds a connection to `port`, and the connection's source port."""
    with socket.create_connection((HOST, port)) as connection:
        source_port = connection.getsockname()[1]
        process = subprocess.Popen(["sleep", "600"], pass_fds=[connection.fileno()], start_new_session=True)
    try:
        yield process.pid, source_port
    finally:
        process.kill()
        process.wait()


@dataclass
class Scene:
    """Two nodes' tracers, and the connections of a worker and of a bystander."""

    files: TriggerFiles
    first: Tracer
    second: Tracer
    pid: int
    worker: ClientActivity
    bystander: ClientActivity


@pytest.fixture
async def scene(tmp_path: Path) -> AsyncIterator[Scene]:
    with socket.create_server((HOST, 0)) as listener, (tmp_path / "1.jsonl").open("w", buffering=1) as log:
        port = listener.getsockname()[1]
        files = TriggerFiles(tmp_path)
        files.publish_ports({1: {"grpc": port}})
        tracers = [Tracer(TriggerFiles(tmp_path), log, "1", "records") for _ in range(2)]
        with client_process(port) as (pid, worker_port), client_process(port) as (_, bystander_port):
            clients = [ClientActivity("grpc", HOST, source, print) for source in (worker_port, bystander_port)]
            yield Scene(files, tracers[0], tracers[1], pid, *clients)


def message_7(topic: str = "orders", group: str = "billing") -> list[MessageSpan]:
    return [MessageSpan(topic, 0, 7, 8, group=group)]


async def test_chaos_trigger_stops_a_consumer_only_once_and_only_on_the_configured_event_topic_and_group(
    scene: Scene,
) -> None:
    trigger = Trigger("acknowledged", "orders", [scene.pid], group="billing")
    scene.files.arm(trigger)
    assert scene.first.observe(scene.worker, "delivered", message_7()) is None
    assert scene.first.observe(scene.worker, "acknowledged", message_7("other") + message_7("records")) is None
    assert scene.first.observe(scene.worker, "acknowledged", message_7(group="audit")) is None
    assert scene.first.observe(scene.worker, "acknowledged", message_7()) == trigger
    assert scene.second.observe(scene.worker, "acknowledged", message_7()) is None
    assert await wait_until_stopped({"worker": scene.pid}) == {"worker": "stopped"}
    assert [event.fired for event in scene.files.events()] == [None, None, None, "acknowledged", None]


@pytest.mark.parametrize(("moment", "kind"), [("received", "delivered"), ("acknowledging", "acknowledged")])
async def test_chaos_kill_trigger_ignores_a_non_target_consumer_in_the_same_group(scene: Scene, moment, kind) -> None:
    scene.files.arm(Trigger(moment, None, [scene.pid]))
    assert scene.first.observe(scene.bystander, kind, message_7()) is None
    assert scene.first.observe(scene.worker, kind, message_7()) is not None
    assert [event.pid for event in scene.files.events() if event.fired] == [scene.pid]


async def test_chaos_kill_trigger_ignores_an_offset_commit_that_covers_no_new_record(scene: Scene) -> None:
    scene.second.observe(scene.bystander, "delivered", [MessageSpan("orders", 0, 0, 20)])
    scene.second.observe(scene.worker, "delivered", [MessageSpan("orders", 0, 8, 20)])
    scene.second.observe(scene.worker, "committed", [MessageSpan("orders", 1, 4, 5, group="billing")])
    scene.second.observe(scene.worker, "delivered", [MessageSpan("orders", 1, 0, 5)])
    scene.files.arm(Trigger("acknowledging", None, [scene.pid]))
    start, repeat, advance = (MessageSpan("orders", *at, group="billing") for at in ((0, 7, 8), (1, 4, 5), (0, 8, 9)))
    assert scene.first.observe(scene.worker, "committed", [start, repeat]) is None
    assert scene.first.observe(scene.worker, "committed", [advance]) is not None


def test_socket_owner_lookup_finds_the_client_process_only_if_both_ports_match() -> None:
    with (
        socket.create_server((HOST, 0)) as listener,
        client_process(port := listener.getsockname()[1]) as (pid, source),
    ):
        assert ClientSocket(source, port).session() == pid != os.getsid(0)
        assert ClientSocket(source, port + 1).session() == 0


@needs_toxiproxy
@pytest.mark.integration
async def test_chaos_proxy_keeps_the_clients_source_port_and_refuses_connections_when_disabled(tmp_path: Path) -> None:
    async def tell_port(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(await reader.readline() + b"%d" % writer.get_extra_info("peername")[1])
        writer.close()

    entrance, node = free_ports(2)
    server = await Proxies.start({"clients-1": (entrance, node)}, tmp_path / "log", keep_ports=["clients-1"])
    try:
        async with await asyncio.start_server(tell_port, HOST, node):
            await server.enable(["clients-1"], False)
            with pytest.raises(ConnectionRefusedError):
                await asyncio.open_connection(HOST, entrance)
            await server.enable(["clients-1"], True)
            reader, writer = await asyncio.open_connection(HOST, entrance)
            writer.write(b"port\n")
            assert await reader.read() == b"port\n%d" % writer.get_extra_info("sockname")[1]
            writer.close()
    finally:
        await server.stop()


SOURCES = {
    "grpc": {"queues": [{"topic": "orders", "group": "billing"}]},
    "group": {"groups": ["billing"]},
    "kafka": {"groups": ["billing"]},
    "share": {"queues": [{"topic": "orders", "group": "billing"}]},
    "amqp": {"queues": [{"amqp": "orders"}]},
    "sqs": {"queues": [{"sqs": "orders"}]},
}


def beside_a_bystander(protocol: str, *faults: dict[str, object]) -> Experiment:
    """Return an experiment in which a slow worker and a fast bystander consume the same topic on the same node."""
    command = [sys.executable, str(Path(__file__).with_name("ledger_app.py")), protocol]
    processes = [
        {"name": "shop", "command": [*command, "send"], "role": "producer"},
        {"name": "worker", "command": [*command, "slow"]},
        {"name": "bystander", "command": [*command, "bystander"]},
    ]
    document = {
        "name": "bystander",
        "shows": "Aimed kills hit the worker.",
        "cluster": {"nodes": 1, "replicas": 1},
        "application": {"setup": [*command, "setup"], "processes": processes, **SOURCES[protocol]},
        "faults": [{"fault": "application", "at": 2, "lasts": 0.2} | fault for fault in faults],
        "one_at_a_time": True,
        "duration": 3,
        "settle": 2,
    }
    return parse(yaml.safe_dump(document), source="bystander.yml")


AUDIT = ("worker", None, "audit")
BILLING = ("worker", "orders", "billing")
REFUNDS = ("worker", "refunds", "billing")


@pytest.mark.parametrize(
    ("keys", "aims"),
    [
        ({}, [BILLING, REFUNDS, AUDIT, ("bystander", "orders", "billing")]),
        ({"process": "worker"}, [BILLING, REFUNDS, AUDIT]),
        ({"process": "worker", "group": "billing"}, [BILLING, REFUNDS]),
        ({"topic": "refunds"}, [("worker", "refunds", "audit"), REFUNDS]),
        ({"when": "received"}, [("worker", None, "")]),
        ({"process": "shop"}, [("shop", None, None)]),
    ],
)
async def test_aimed_kill_hits_each_queue_and_group_that_its_plan_leaves_open(tmp_path, keys, aims):
    plan = beside_a_bystander("grpc", {"when": "acknowledging"} | keys)
    built = topology.build(plan.cluster, tmp_path, proxied=False, for_applications=True)
    application = Application(plan.application, built, tmp_path, None, None)
    application.instances["worker"][0].pids, application.instances["bystander"][0].pids = (10,), (20,)
    application.triggers.events().extend(
        MessageEvent(0, kind, topic, 0, 7, 8, group=group, pid=pid)
        for topic in ("orders", "refunds")
        for kind, group, pid in (("acknowledged", "billing", 10), ("committed", "audit", 10), ("delivered", "", 10))
    )
    application.triggers.events().append(MessageEvent(0, "acknowledged", "orders", 0, 7, 8, group="billing", pid=20))
    parts = KillAtMomentFault.split(plan.faults[0], SimpleNamespace(application=application))
    assert [(part.process, part.topic, part.group) for part in parts] == aims


@pytest.mark.parametrize(
    ("kind", "keys"),
    [(KillAtMomentFault, {"when": "acknowledging"}), (StrikeApplicationFault, {"after_output": "paid"})],
)
async def test_kill_stops_waiting_for_its_moment_once_a_process_has_crashed(tmp_path, monkeypatch, kind, keys):
    monkeypatch.setattr(Application, "wait_limit_s", float("inf"))
    monkeypatch.setattr("raftmq.testing.chaos.faults.application.OUTPUT_SECONDS", float("inf"))
    plan = beside_a_bystander("grpc", {"process": "worker"} | keys)
    built = topology.build(plan.cluster, tmp_path, proxied=False, for_applications=True)
    application = Application(plan.application, built, tmp_path, None, None)
    fault = kind(plan.faults[0], SimpleNamespace(application=application))
    asyncio.get_running_loop().call_soon(setattr, application.instances["shop"][0], "has_crashed", True)
    await fault.wait_for_target()
    with pytest.raises(NotAsPlanned, match=r"shop\.1 has crashed"):
        await fault.inject()


@pytest.mark.slow
@pytest.mark.integration
@pytest.mark.parametrize("is_proxied", [False, pytest.param(True, marks=needs_toxiproxy)])
@pytest.mark.parametrize("protocol", SOURCES)
async def test_chaos_kill_on_receive_or_ack_hits_the_targeted_consumer_and_not_a_bystander(
    tmp_path: Path, protocol: str, is_proxied: bool
) -> None:
    kills = [{"process": "worker", "when": moment} for moment in ("acknowledging", "acknowledged", "received")]
    plan = beside_a_bystander(protocol, *kills, *[{"manner": "cut", "at": 2.5}] * is_proxied)
    folder, verdict, _ = await short_runs.run(plan, tmp_path)
    assert verdict.level is RunOutcome.PASS, verdict.reasons
    calls = [fault["evidence"]["call"] for fault in verdict.faults if "call" in fault["evidence"]]
    assert [call["process"] for call in calls] == ["worker.1"] * 3
    # The worker's own output is independent of the nodes' attribution.
    printed = (folder / "application/worker.1.log").read_text().splitlines()
    acknowledged = [f"{call['pid']} has payment-{call['offset'] + 1}" for call in calls if call["event"] != "delivered"]
    assert len(acknowledged) == 2
    assert set(acknowledged) <= set(printed)


@pytest.mark.slow
@pytest.mark.integration
async def test_chaos_kill_trigger_that_names_no_process_kills_each_consumer_in_turn(tmp_path: Path) -> None:
    plan = beside_a_bystander("grpc", {"when": "acknowledging", "at": 2.9})
    _, verdict, _ = await short_runs.run(plan, tmp_path)
    assert [fault["evidence"]["call"]["process"] for fault in verdict.faults] == ["worker.1", "bystander.1"]


@pytest.mark.slow
@pytest.mark.integration
async def test_chaos_run_is_invalid_if_the_killed_command_has_detached_its_worker(tmp_path: Path) -> None:
    document = beside_a_bystander("grpc", {"process": "worker"}).model_dump(mode="json")
    worker = document["application"]["processes"][1]
    worker["command"] = ["sh", "-c", f'setsid "$@" & echo $! >> {tmp_path}/pids; wait', "sh", *worker["command"]]
    try:
        _, verdict, _ = await short_runs.run(Experiment.model_validate(document), tmp_path)
    finally:
        for pid in (tmp_path / "pids").read_text().split():
            with suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)
    assert verdict.level is RunOutcome.INVALID
    assert "a process outside the application" in verdict.reasons[0]
