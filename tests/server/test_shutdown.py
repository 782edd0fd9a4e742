"""A node stops its parts one by one. Requests that arrive between any two of those steps get a proper answer."""

from __future__ import annotations

import asyncio
import signal
import socket
from contextlib import AsyncExitStack, nullcontext, suppress
from itertools import starmap
from unittest.mock import AsyncMock, Mock, call

import aiohttp
import pytest
from structlog.testing import capture_logs

import raftmq
from raftmq.errors import Unavailable
from raftmq.node.io_interfaces import StorageError
from raftmq.server import main
from raftmq.server.console import gateway
from raftmq.server.main import Node
from tests.integration.clusters import alone

pytestmark = pytest.mark.integration

ORDERS_GROUP = 1
RECORD = {"topic": "orders", "partition": 0, "offset": 0}
REQUESTS = {
    "/metrics": None,
    "/healthz": None,
    "/api/Admin/DescribeTopic": {"name": "orders"},
    "/api/Backup/ListLogEnds": {},
    "/api/Backup/ReadLog": {"group_id": ORDERS_GROUP, "first_index": 1, "last_index": 2},
    "/api/Broker/Fetch": RECORD,
    "/api/Cluster/DescribeCluster": {},
    "/api/Cluster/ListReplicas": {},
    "/api/Monitoring/GetOverview": {},
    "/api/Monitoring/SearchRecords": {"topic": "orders"},
    "/api/Monitoring/TraceRecord": RECORD,
}


class Steps(AsyncExitStack):
    """Awaits `probe` before each step of a shutdown that lets other tasks run."""

    def __init__(self, probe):
        super().__init__()
        self._probe = probe

    def push_async_callback(self, callback, /, *arguments):
        super().push_async_callback(callback, *arguments)
        super().push_async_callback(self._probe)


async def test_http_requests_get_200_503_or_504_but_never_500_at_every_step_of_node_shutdown(tmp_path, monkeypatch):
    config = alone(tmp_path).node(1)
    node = Node(config, lambda: 0)
    statuses = []
    snapshots = []

    async def status_of(path, body):
        async with http.request("GET" if body is None else "POST", path, json=body) as response:
            await response.read()
            return path, response.status

    async def probe():
        if node._driver._stopped:  # From now on, a call that needs a Raft round waits for its deadline.
            monkeypatch.setattr(gateway, "CALL_MS", 200)
        node._node_core.replicas.group(ORDERS_GROUP).trim_tail(0)  # This makes reads go to the disk.
        statuses.append(dict(await asyncio.gather(*starmap(status_of, REQUESTS.items()))))
        with suppress(Unavailable, ConnectionRefusedError):
            socket.create_connection(("127.0.0.1", config.entry.peer_port)).close()
            snapshots.append([part async for part in node._stream_snapshot(ORDERS_GROUP, 0)])

    node._shutdown_stack = Steps(probe)
    async with aiohttp.ClientSession(f"http://127.0.0.1:{config.entry.http_port}") as http:
        with capture_logs() as logs:
            try:
                await node.start()
                async with raftmq.connect(str(config.client_bind)) as client:
                    await client.admin.create_topic("orders", partitions=1)
                    async with client.producer("orders") as producer:
                        await producer.send(b"one")
            finally:
                await node.stop()
    assert not [line for line in logs if line["log_level"] in ("error", "critical")]
    assert statuses[0] == dict.fromkeys(REQUESTS, 200)
    assert {status for step in statuses for status in step.values()} <= {200, 503, 504}
    assert {step["/metrics"] for step in statuses} == {200}
    assert snapshots
    assert not node.failed.done()


@pytest.mark.parametrize("has_started", [True, False])
async def test_storage_failure_at_a_stop_is_a_failure_to_start_only_if_the_start_failed(monkeypatch, has_started):
    failure = StorageError("the flush has failed")

    async def start():
        if not has_started:
            raise StorageError("the disk cannot be read")
        signal.raise_signal(signal.SIGTERM)

    node = Mock(start=start, stop=AsyncMock(side_effect=failure), failed=asyncio.get_running_loop().create_future())
    for name in ("keep_polling", "_tune_garbage_collector", "_fail_stop"):
        monkeypatch.setattr(main, name, Mock())
    with nullcontext() if has_started else pytest.raises(StorageError):
        await main._serve_until_stopped(node, None)
    assert main._fail_stop.call_args_list == [call(failure, None)] * has_started
