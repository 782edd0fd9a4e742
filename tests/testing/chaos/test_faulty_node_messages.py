"""The message layer of a node injects and counts exactly the faults that its cells request."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from pathlib import Path
from typing import Any, Self

import pytest

from raftmq.common.ids import BootCount, GroupId, LogIndex, NodeId, StoreId
from raftmq.internal.v1 import peer_pb2
from raftmq.node.io_interfaces import Channel, Frame, NodeHeartbeat, PeerInfo, SnapshotEnd, SnapshotPart
from raftmq.node.transport import peer_rpc_client as calls
from raftmq.node.transport.server import PeerServer
from raftmq.testing.chaos import faulty_node
from raftmq.testing.chaos.faulty_node import FaultyReceiver
from raftmq.testing.chaos.node_faults import FaultCounterCell, NodeFaultControls, Order
from tests.node.transport.nodes import Node, dial_directly
from tests.node.transport.queue_links import CLOSED, open_link


class RecordingReceiver:
    """A receiver that records the sequence numbers of its frames."""

    def __init__(self) -> None:
        self.numbers: list[int] = []

    def on_frame(self, peer: PeerInfo, frame: Frame) -> None:
        assert frame.heartbeat is not None
        self.numbers.append(frame.heartbeat.sequence)

    def on_peer_up(self, node: NodeId, channel: Channel) -> None:
        self.numbers.append(-1)

    def on_peer_lost(self, node: NodeId, boot: BootCount) -> None:
        self.numbers.append(-2)


def peer(node: int, boot: int = 1) -> PeerInfo:
    return PeerInfo(NodeId(node), StoreId(7), BootCount(boot))


def frame(number: int) -> Frame:
    return Frame(heartbeat=NodeHeartbeat(number, 0, None))


@pytest.fixture
def cells(tmp_path: Path) -> NodeFaultControls:
    return NodeFaultControls(tmp_path / "cells", create=True)


@pytest.fixture
def heard() -> RecordingReceiver:
    return RecordingReceiver()


@pytest.fixture
def layer(cells: NodeFaultControls, heard: RecordingReceiver) -> FaultyReceiver:
    return FaultyReceiver(heard, cells, random.Random(1))


async def until(heard: RecordingReceiver, count: int) -> None:
    async with asyncio.timeout(60):
        while len(heard.numbers) < count:  # noqa: ASYNC110  the layer tells nobody
            await asyncio.sleep(0.001)


async def end(*tasks: asyncio.Future[Any]) -> None:
    """Cancel calls that will never be answered."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def test_peer_fault_injector_passes_frames_through_when_no_fault_is_set(
    layer: FaultyReceiver, heard: RecordingReceiver, cells: NodeFaultControls
) -> None:
    for number in range(5):
        layer.on_frame(peer(2), frame(number))
    assert heard.numbers == [0, 1, 2, 3, 4]
    assert cells[FaultCounterCell.ARRIVED] == 5
    assert not any(cells[count] for count in FaultCounterCell if count is not FaultCounterCell.ARRIVED)


def test_peer_fault_injector_passes_on_peer_connected_and_peer_lost_events(
    layer: FaultyReceiver, heard: RecordingReceiver
) -> None:
    layer.on_peer_up(NodeId(2), Channel.RAFT)
    layer.on_peer_lost(NodeId(2), BootCount(1))
    assert heard.numbers == [-1, -2]


def test_fault_injector_drops_peer_frames_only_from_the_blocked_node_until_unblocked(
    layer: FaultyReceiver, heard: RecordingReceiver, cells: NodeFaultControls
) -> None:
    cells.mark(Order.DROP_FROM, [2], True)
    layer.on_frame(peer(2), frame(1))
    layer.on_frame(peer(3), frame(2))
    cells.mark(Order.DROP_FROM, [2], False)
    layer.on_frame(peer(2), frame(3))
    assert heard.numbers == [2, 3]
    assert cells[FaultCounterCell.DROPPED] == 1


async def test_peer_fault_injector_delivers_held_frames_in_order_once_released(
    layer: FaultyReceiver, heard: RecordingReceiver, cells: NodeFaultControls
) -> None:
    cells.mark(Order.HOLD_FROM, [2, 3], True)
    layer.on_frame(peer(2), frame(1))
    layer.on_frame(peer(3), frame(2))
    cells.mark(Order.HOLD_FROM, [2], False)
    layer.on_frame(peer(2), frame(3))  # not past the one that still waits
    assert heard.numbers == []
    await until(heard, 2)
    assert heard.numbers == [1, 3]
    cells.mark(Order.HOLD_FROM, [3], False)
    await until(heard, 3)
    assert heard.numbers == [1, 3, 2]
    assert cells[FaultCounterCell.HELD] == 3


async def test_peer_fault_injector_keeps_delayed_frames_in_order(
    layer: FaultyReceiver, heard: RecordingReceiver, cells: NodeFaultControls
) -> None:
    cells[Order.DELAY_MS] = 5
    cells.mark(Order.DELAY_FROM, [2], True)
    for number in range(10):
        layer.on_frame(peer(2), frame(number))
    assert heard.numbers == []
    await until(heard, 10)
    assert heard.numbers == list(range(10))
    assert cells[FaultCounterCell.DELAYED] == 10


async def test_peer_fault_injector_delivers_each_frame_twice_when_set_to_duplicate(
    layer: FaultyReceiver, heard: RecordingReceiver, cells: NodeFaultControls
) -> None:
    cells[Order.DUPLICATE] = 1000
    for number in range(10):
        layer.on_frame(peer(2), frame(number))
    await until(heard, 20)
    assert sorted(heard.numbers) == sorted(2 * list(range(10)))
    assert cells[FaultCounterCell.DUPLICATED] == 10


async def test_peer_fault_injector_reorders_frames_without_losing_any(
    layer: FaultyReceiver, heard: RecordingReceiver, cells: NodeFaultControls
) -> None:
    cells[Order.REORDER] = 500
    for number in range(40):
        layer.on_frame(peer(2), frame(number))
    await until(heard, 40)
    assert heard.numbers != list(range(40))
    assert sorted(heard.numbers) == list(range(40))
    assert 0 < cells[FaultCounterCell.REORDERED] < 40


async def test_peer_fault_injector_delivers_an_old_frame_again_when_set_to_replay(
    layer: FaultyReceiver, heard: RecordingReceiver, cells: NodeFaultControls
) -> None:
    for number in range(10):
        layer.on_frame(peer(2), frame(number))
    cells[Order.REPLAY] = 1000
    layer.on_frame(peer(3), frame(10))
    await until(heard, 12)
    assert heard.numbers[11] < 10
    assert cells[FaultCounterCell.REPLAYED] == 1


async def test_peer_fault_injector_does_not_replay_frames_from_before_a_peer_restart(
    layer: FaultyReceiver, heard: RecordingReceiver, cells: NodeFaultControls
) -> None:
    layer.on_frame(peer(2, boot=1), frame(0))
    cells[Order.REPLAY] = 1000
    layer.on_frame(peer(2, boot=2), frame(1))
    assert cells[FaultCounterCell.REPLAYED] == 0


async def test_peer_fault_injector_leaves_rpcs_unanswered_when_dropping_requests_or_responses(
    layer: FaultyReceiver, cells: NodeFaultControls
) -> None:
    asked: list[int] = []

    async def answer(request: peer_pb2.ForwardRequest) -> peer_pb2.ForwardResponse:
        asked.append(request.from_node)
        return peer_pb2.ForwardResponse()

    forward = layer.wrap_handler(answer, lambda request: request.from_node)

    async def call(node: int) -> asyncio.Task[Any]:
        task = asyncio.ensure_future(forward(peer_pb2.ForwardRequest(from_node=node)))
        for _ in range(10):
            await asyncio.sleep(0)
        return task

    cells.mark(Order.DROP_FROM, [2], True)
    cells.mark(Order.MUTE_TO, [3], True)
    calls = [await call(node) for node in (1, 2, 3)]
    assert [task.done() for task in calls] == [True, False, False]
    assert asked == [1, 3]
    assert cells[FaultCounterCell.CALLS] == 2
    await end(*calls)


def test_installing_the_peer_fault_injector_wraps_the_peer_servers_receiver_and_rpc_handlers(
    cells: NodeFaultControls, heard: RecordingReceiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    given: list[Any] = []
    monkeypatch.setattr(PeerServer, "__init__", lambda _self, *arguments: given.extend(arguments))
    for name in ("_fetch_snapshot", "_admit_queue_link"):
        monkeypatch.setattr(PeerServer, name, getattr(PeerServer, name))
    faulty_node.install(cells, random.Random(1))

    async def nobody(*_arguments: Any) -> Any:
        raise AssertionError

    async def nothing(*_arguments: Any) -> AsyncGenerator[Any]:
        yield await nobody()

    PeerServer("127.0.0.1:0", peer(1), "c", heard, nobody, nobody, nothing)
    address, _, _, receiver, forward, identify, snapshot = given
    assert address == "127.0.0.1:0"
    assert isinstance(receiver, FaultyReceiver)
    assert forward is not nobody
    assert identify is not nobody
    assert snapshot is nothing


class Listener:
    """A real peer listener inside the fault layer, which records its requests."""

    def __init__(self, cells: NodeFaultControls, heard: RecordingReceiver) -> None:
        self.asked: list[int] = []
        self.more = asyncio.Event()
        self._server = PeerServer("127.0.0.1:0", peer(1), "c", heard, self._forward, self._identify, self._snapshot)

    async def __aenter__(self) -> Self:
        self.address = f"127.0.0.1:{await self._server.start()}"
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self._server.close()

    async def _forward(self, request: peer_pb2.ForwardRequest) -> peer_pb2.ForwardResponse:
        return peer_pb2.ForwardResponse()

    async def _identify(self, request: peer_pb2.IdentifyRequest) -> peer_pb2.IdentifyResponse:
        self.asked.append(getattr(request, "from").node)
        return peer_pb2.IdentifyResponse(cluster_id="c")

    async def _snapshot(self, group: GroupId, _index: LogIndex) -> AsyncGenerator[SnapshotPart]:
        self.asked.append(group)
        yield SnapshotEnd(b"")
        await self.more.wait()
        yield SnapshotEnd(b"")

    async def identify(self, node: int) -> str:
        request = peer_pb2.IdentifyRequest(cluster_name="c")
        getattr(request, "from").node = node
        return (await calls.identify(self.address, request, timeout_s=60)).cluster_id

    def fetch(self, node: int) -> AsyncGenerator[SnapshotPart]:
        request = peer_pb2.FetchSnapshotRequest(cluster_id="c", from_node=node, group=9)
        return calls.fetch_snapshot(self.address, dial_directly(self.address, 1), request)


@pytest.fixture
async def listener(
    cells: NodeFaultControls, heard: RecordingReceiver, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Listener]:
    for name in ("__init__", "_fetch_snapshot", "_admit_queue_link"):
        monkeypatch.setattr(PeerServer, name, getattr(PeerServer, name))
    faulty_node.install(cells, random.Random(1))
    async with Listener(cells, heard) as listener:
        yield listener


async def lost(cells: NodeFaultControls, count: int) -> None:
    """Wait until `count` calls have been dropped."""
    async with asyncio.timeout(60):
        while cells[FaultCounterCell.CALLS] < count:  # noqa: ASYNC110  the layer tells nobody
            await asyncio.sleep(0.001)


@pytest.mark.parametrize("order", [Order.DROP_FROM, Order.HOLD_FROM])
async def test_fault_injector_drops_node_identity_and_snapshot_requests_from_a_blocked_peer(
    listener: Listener, cells: NodeFaultControls, order: Order
) -> None:
    cells.mark(order, [2], True)
    waiting = [asyncio.ensure_future(listener.identify(2)), asyncio.ensure_future(anext(listener.fetch(2)))]
    await lost(cells, 2)
    assert listener.asked == []
    assert await listener.identify(3) == "c"
    assert listener.asked == [3]
    assert not any(one.done() for one in waiting)
    await end(*waiting)


async def test_peer_fault_injector_set_to_drop_responses_runs_the_rpc_handler_but_sends_no_reply(
    listener: Listener, cells: NodeFaultControls
) -> None:
    cells.mark(Order.MUTE_TO, [2], True)
    waiting = [asyncio.ensure_future(listener.identify(2)), asyncio.ensure_future(anext(listener.fetch(2)))]
    await lost(cells, 2)
    assert sorted(listener.asked) == [2, 9]
    assert not any(one.done() for one in waiting)
    await end(*waiting)


async def test_link_cut_stalls_a_snapshot_transfer_midway(listener: Listener, cells: NodeFaultControls) -> None:
    async with aclosing(listener.fetch(2)) as parts:
        assert isinstance(await anext(parts), SnapshotEnd)
        cells.mark(Order.MUTE_TO, [2], True)
        listener.more.set()
        second = asyncio.ensure_future(anext(parts))
        await lost(cells, 1)
        assert not second.done()
        await end(second)


async def test_fault_injector_passes_node_identity_and_snapshot_requests_through_when_no_fault_is_set(
    listener: Listener, cells: NodeFaultControls
) -> None:
    listener.more.set()
    assert await listener.identify(2) == "c"
    async with aclosing(listener.fetch(2)) as parts:
        assert len([part async for part in parts]) == 2
    assert cells[FaultCounterCell.CALLS] == 0


@pytest.mark.usefixtures("listener")
@pytest.mark.parametrize("order", [Order.DROP_FROM, Order.HOLD_FROM, Order.DELAY_FROM, Order.MUTE_TO])
@pytest.mark.parametrize("sender", [0, 1], ids=["dialer", "listener"])
async def test_queue_link_carries_nothing_past_a_fault(cells: NodeFaultControls, order: Order, sender: int) -> None:
    one = await Node(1).start()
    two = await Node(2).start()
    try:
        one.transport.set_peers({two.id: ("127.0.0.1", two.port)})
        ends = await open_link(one, two)
        ends[sender].duplex.send(b"before")
        assert await ends[1 - sender].next() == b"before"
        cells.mark(order, [1], True)
        ends[sender].duplex.send(b"after")
        assert [await end.next() for end in ends] == [CLOSED, CLOSED]
    finally:
        await one.stop()
        await two.stop()
