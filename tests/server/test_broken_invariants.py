"""A real node stops when its own callbacks or tasks fail, and keeps running when a single connection does."""

from __future__ import annotations

import asyncio
import errno
import socket
import ssl
from collections.abc import Awaitable, Callable

import pytest
import uvloop

import raftmq
from raftmq.node.background_tasks import BackgroundTasks, log_task_failure
from raftmq.node.controller.control_loop import ControlLoop
from raftmq.node.queues.queue_leader import QueueLeader
from raftmq.node.queues.record_cache import Records
from raftmq.node.transport.wire.http2_connection import Http2Connection
from raftmq.protocols.kafka.shared_timers import SharedTimers
from raftmq.server.main import Node
from tests.integration.clusters import alone

pytestmark = [pytest.mark.integration, pytest.mark.parametrize("run", [uvloop.run, asyncio.run], ids=["uv", "asyncio"])]

BUG = AssertionError("a broken invariant")


def break_invariant(*_, **__):
    raise BUG


async def with_node(tmp_path, scenario: Callable[[Node, raftmq.Client], Awaitable[None]]) -> None:
    config = alone(tmp_path).node(1)
    node = Node(config, lambda: 0)
    try:
        await node.start()
        async with asyncio.timeout(60), raftmq.connect(str(config.client_bind)) as client:
            await client.admin.create_topic("orders", partitions=1)
            async with client.producer("orders") as producer:
                await producer.send(b"one")
            await scenario(node, client)
    finally:
        await node.stop()


@pytest.mark.parametrize("place", [(QueueLeader, "advance"), (Records, "batches")], ids=["callback", "task"])
def test_failed_internal_assertion_in_queue_delivery_code_stops_the_node(run, tmp_path, monkeypatch, place):
    async def scenario(node, client):
        await client.queues.set_group("orders", "workers")
        node._node_core.replicas.group(1).trim_tail(0)  # This makes the leader read from the disk, in a task.
        monkeypatch.setattr(*place, break_invariant)
        receiving = asyncio.create_task(client.queues.receive("orders", "workers", 1, wait_ms=30_000))
        assert await node.failed is BUG
        assert node._driver._stopped
        receiving.cancel()

    run(with_node(tmp_path, scenario))


def test_failed_assertion_in_the_control_loop_stops_the_node_and_its_writes(run, tmp_path, monkeypatch):
    async def scenario(node, client):
        monkeypatch.setattr(ControlLoop, "_shed_leaders_on_bad_disk", break_invariant)
        assert await node.failed is BUG
        assert node._driver._stopped

    run(with_node(tmp_path, scenario))


def test_bug_in_the_decision_for_a_request_fails_only_that_request(run, tmp_path, monkeypatch):
    async def scenario(node, client):
        with monkeypatch.context() as patch:
            patch.setattr(node._node_core.controller._decisions, "_replay", break_invariant)
            with pytest.raises(raftmq.RaftmqError):
                await client.admin.create_topic("bills", partitions=1)
        await client.admin.create_topic("bills", partitions=1)
        assert not node.failed.done()

    run(with_node(tmp_path, scenario))


def test_failure_of_one_connection_does_not_stop_the_node(run, tmp_path, monkeypatch):
    async def fails():
        break_invariant()

    async def scenario(node, client):
        loop = asyncio.get_running_loop()
        reported = asyncio.Queue()
        handle = loop.get_exception_handler()
        loop.set_exception_handler(lambda *report: (handle(*report), reported.put_nowait(report[1]["exception"])))

        for error in (ConnectionResetError(), ssl.SSLError(), OSError(errno.EMFILE, "Too many open files")):
            loop.call_exception_handler({"message": "a socket failed", "exception": error})
            assert await reported.get() is error

        SharedTimers().add(loop.time(), break_invariant)
        assert await reported.get() is BUG

        monkeypatch.setattr(Http2Connection, "_schedule_ping_timer", break_invariant)
        with socket.create_connection(("127.0.0.1", node._config.entry.peer_port)):
            assert await reported.get() is BUG
        monkeypatch.undo()

        calls = BackgroundTasks("calls", log_task_failure)
        calls.spawn(fails())
        await calls.wait()

        assert (await client.admin.describe_topic("orders")).name == "orders"
        assert not node.failed.done()

    run(with_node(tmp_path, scenario))
