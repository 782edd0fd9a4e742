"""The transport also works on uvloop, the event loop used in production."""

from __future__ import annotations

import asyncio

import pytest
import uvloop

from raftmq.common.ids import NodeId
from raftmq.internal.v1 import peer_pb2
from raftmq.node.io_interfaces import Channel
from raftmq.node.transport import peer_stream

from .nodes import CLUSTER, TIMEOUT_S, Node, append, heartbeat

pytestmark = pytest.mark.extended

TWO = NodeId(2)


async def exercise_link() -> None:
    """Connect, send data, forward a call, lose the peer, and reconnect."""
    one = await Node(1).start()
    two = await Node(2).start()
    one.transport.set_peers({TWO: ("localhost", two.port)})
    await one.recorder.until(lambda: len(one.recorder.ups) == len(Channel))
    one.transport.send(TWO, Channel.RAFT, heartbeat(1))
    one.transport.send(TWO, Channel.BULK, append(1, bytes(1_000_000)))
    await two.recorder.until(lambda: (two.recorder.beats, two.recorder.appended) == ([1], [1]))
    request = peer_pb2.ForwardRequest(cluster_id=CLUSTER, request=b"question")
    assert (await one.transport.forward(TWO, request, TIMEOUT_S)).response == b"question"
    await two.stop()
    await one.recorder.until(lambda: one.recorder.losses == [(TWO, 1)])
    await two.start()
    await one.recorder.until(lambda: one.recorder.ups.count((TWO, Channel.RAFT)) == 2)
    await one.stop()
    await two.stop()


def test_peer_link_works_on_uvloop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_stream, "PROBE_TIMEOUT_S", TIMEOUT_S)
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(exercise_link())
