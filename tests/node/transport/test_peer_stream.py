"""Peer links over real sockets: restarts, cut connections, black holes, and the detection of a dead process."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any

import pytest
import pytest_asyncio
from structlog.testing import capture_logs

from raftmq.common.ids import NodeId
from raftmq.internal.v1 import peer_pb2
from raftmq.node.io_interfaces import Channel
from raftmq.node.transport import peer_stream
from raftmq.node.transport.peer_stream import LinkStats
from raftmq.node.transport.send_queue import SendQueueLimits
from raftmq.node.transport.wire import inbound as serving
from raftmq.node.transport.wire.grpc_call import Call
from raftmq.node.transport.wire.http2_connection import KeepaliveSettings

from .nodes import CLUSTER, TIMEOUT_S, Node, append, heartbeat, reply
from .relay import Relay

pytestmark = pytest.mark.extended

ONE = NodeId(1)
TWO = NodeId(2)


class Link:
    """Node 1 dials node 2 through a relay."""

    def __init__(self, one: Node, two: Node, relay: Relay) -> None:
        self.one = one
        self.two = two
        self.relay = relay

    def stats(self, channel: Channel = Channel.RAFT) -> LinkStats:
        (stats,) = (stats for stats in self.one.transport.stats if stats.channel is channel)
        return stats

    async def up(self, times: int = 1) -> None:
        """Wait until the RAFT stream has come up for the given time."""
        ups = self.one.recorder.ups
        await self.one.recorder.until(lambda: ups.count((TWO, Channel.RAFT)) >= times)

    async def carries(self, sequence: int) -> None:
        self.one.transport.send(TWO, Channel.RAFT, heartbeat(sequence))
        await self.two.recorder.until(lambda: sequence in self.two.recorder.beats)


@asynccontextmanager
async def linked(limits: SendQueueLimits | None = None) -> AsyncIterator[Link]:
    one = await Node(1, limits=limits).start()
    two = await Node(2).start()
    relay = await Relay(two.port).start()
    link = Link(one, two, relay)
    one.transport.set_peers({ONE: ("127.0.0.1", one.port), TWO: ("127.0.0.1", relay.port)})
    await one.recorder.until(lambda: len(one.recorder.ups) == len(Channel))
    yield link
    await one.stop()
    await two.stop()
    await relay.close()


async def wait_for_log(logs: Sequence[Mapping[str, Any]], **fields: object) -> Mapping[str, Any]:
    """Wait for the first log line that has these fields."""
    async with asyncio.timeout(TIMEOUT_S):
        while not (found := [log for log in logs if fields.items() <= log.items()]):  # noqa: ASYNC110  nobody would tell
            await asyncio.sleep(0.01)
    return found[0]


@pytest.fixture
def patient_probe(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raise the probe timeout, so that a busy machine does not turn GONE into UNKNOWN."""
    monkeypatch.setattr(peer_stream, "PROBE_TIMEOUT_S", TIMEOUT_S)


@pytest_asyncio.fixture
async def link() -> AsyncIterator[Link]:
    async with linked() as link:
        yield link


async def test_peer_link_reconnects_after_the_peer_restarts(link: Link) -> None:
    await link.carries(1)
    await link.two.stop()
    await link.two.start()
    await link.up(times=2)
    await link.carries(2)
    assert link.stats().connects == 2


async def test_unexpected_send_error_only_restarts_the_peer_stream(link: Link, monkeypatch: pytest.MonkeyPatch) -> None:
    real = Call.send
    failed = asyncio.Event()

    def send(call: Call, message: bytes) -> None:
        if failed.is_set() or not message:
            return real(call, message)
        failed.set()
        raise RuntimeError("a bug")

    monkeypatch.setattr(Call, "send", send)
    link.one.transport.send(TWO, Channel.RAFT, heartbeat(1))
    await failed.wait()
    await link.one.recorder.until(lambda: len(link.one.recorder.ups) > len(Channel))
    await link.carries(2)


@pytest.mark.usefixtures("patient_probe")
async def test_killed_peer_is_reported_lost_once_with_its_boot_count(link: Link) -> None:
    """The proxy accepts and then closes, as it does when its upstream refuses."""
    link.two.boot = 4
    await link.two.stop()
    await link.one.recorder.until(lambda: link.one.recorder.losses == [(TWO, 1)])
    await link.two.start()
    await link.up(times=2)
    await link.two.stop()
    await link.one.recorder.until(lambda: link.one.recorder.losses == [(TWO, 1), (TWO, 5)])


@pytest.mark.quick
@pytest.mark.usefixtures("patient_probe")
async def test_peer_is_not_reported_lost_when_its_proxy_restarts(link: Link) -> None:
    await link.relay.refuse()
    with capture_logs() as logs:
        await wait_for_log(logs, event="peer stream refused", channel="RAFT")  # The probe comes before this redial.
    await link.relay.start()
    await link.up(times=2)
    assert link.one.recorder.losses == []


@pytest.mark.usefixtures("patient_probe")
async def test_peer_is_reported_lost_on_a_refused_direct_connection(pair: tuple[Node, Node]) -> None:
    one, two = pair
    await one.recorder.until(lambda: len(one.recorder.ups) == len(Channel))
    await two.stop()
    await one.recorder.until(lambda: one.recorder.losses == [(TWO, 1)])


@pytest.mark.quick
@pytest.mark.usefixtures("patient_probe")
async def test_a_node_that_was_wrongly_reported_lost_is_reported_again_when_it_dies(link: Link) -> None:
    await link.two.server.close()
    await link.one.recorder.until(lambda: link.one.recorder.losses == [(TWO, 1)])
    link.two.boot = 0  # It comes back with the same boot count, as if the proxy had only lost its upstream.
    await link.two.start()
    await link.up(times=2)
    await link.two.stop()
    await link.one.recorder.until(lambda: link.one.recorder.losses == [(TWO, 1), (TWO, 1)])


async def test_refused_peer_stream_logs_the_peers_status(link: Link) -> None:
    """It must not be logged as a call that this side cancelled."""
    with capture_logs() as logs:
        link.one.transport.set_peers({NodeId(3): ("127.0.0.1", link.relay.port)})  # it is node 2 that answers there
        log_line = await wait_for_log(logs, node=3)
    assert log_line["event"] == "peer stream refused"
    assert "FAILED_PRECONDITION" in log_line["reason"]


async def test_peer_is_not_reported_lost_if_the_redial_succeeds(link: Link) -> None:
    link.relay.cut()
    await link.up(times=2)
    await link.carries(1)
    assert link.one.recorder.losses == []


async def test_silent_peer_is_not_reported_lost_after_a_cut_connection(link: Link) -> None:
    """New connections are accepted, but nothing comes through: the network may be at fault."""
    link.relay.forward.clear()
    link.relay.backward.clear()
    connections = link.relay.connections
    link.relay.cut()
    # The probe and the first dials of both streams: the probe has given up when the third one comes.
    await link.relay.until(lambda: link.relay.connections >= connections + 3)
    link.relay.forward.set()
    link.relay.backward.set()
    await link.up(times=2)
    assert link.one.recorder.losses == []


@pytest.fixture
def quick_pings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_stream, "PINGS", KeepaliveSettings(0.02, 20))


@pytest.mark.parametrize("direction", ["forward", "backward"])
async def test_peer_link_reconnects_after_one_way_packet_loss_while_the_reverse_link_keeps_working(
    quick_pings: None, link: Link, direction: str
) -> None:
    """Only the unanswered ping reveals it. Node 2's own streams do not go through this relay."""
    link.two.transport.set_peers({ONE: ("127.0.0.1", link.one.port)})
    await link.two.recorder.until(lambda: (ONE, Channel.RAFT) in link.two.recorder.ups)
    connections = link.relay.connections
    chunks = link.relay.chunks
    await link.relay.until(lambda: link.relay.chunks > chunks + 20)  # many pings with no data between them
    getattr(link.relay, direction).clear()
    await link.relay.until(lambda: link.relay.connections > connections)
    assert not link.stats().is_up
    link.two.transport.send(ONE, Channel.RAFT, heartbeat(5))
    await link.one.recorder.until(lambda: 5 in link.one.recorder.beats)
    getattr(link.relay, direction).set()
    await link.up(times=2)
    await link.carries(6)
    assert link.one.recorder.losses == []


async def test_peer_listener_closes_a_half_open_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    """The listener's end of the connection is still open, but nothing will ever arrive."""
    monkeypatch.setattr(serving, "PINGS", KeepaliveSettings(0.02, 20))
    async with linked() as link:
        connections = [stream.connection for stream in link.two.server._streams.values()]
        link.relay.forward.clear()
        for connection in connections:
            assert "a ping was not answered within" in await asyncio.wait_for(connection.ended, TIMEOUT_S)


async def test_idle_peer_link_stays_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """Both ends send pings while there is no data."""
    for module, name in ((peer_stream, "PINGS"), (peer_stream, "BULK_PINGS"), (serving, "PINGS")):
        monkeypatch.setattr(module, name, KeepaliveSettings(0.01, 20))
    async with linked() as link:
        chunks = link.relay.chunks
        await link.relay.until(lambda: link.relay.chunks > chunks + 100)  # each end must have pinged more than twice
        assert [link.stats(channel).connects for channel in Channel] == [1, 1]


async def test_stalled_peer_overflows_the_send_queue_and_restarts_the_stream() -> None:
    async with linked(SendQueueLimits(max_bytes=1_000_000)) as link:
        link.relay.forward.clear()
        sent = 0
        async with asyncio.timeout(TIMEOUT_S):
            while link.stats(Channel.BULK).overflows == 0:
                sent += 1
                link.one.transport.send(TWO, Channel.BULK, append(sent, bytes(100_000)))
                await asyncio.sleep(0)  # lets the link write what the socket takes
        link.relay.forward.set()
        await link.one.recorder.until(lambda: link.one.recorder.ups.count((TWO, Channel.BULK)) == 2)
        link.one.transport.send(TWO, Channel.BULK, append(sent + 1))
        await link.two.recorder.until(lambda: link.two.recorder.appended[-1:] == [sent + 1])
        received = link.two.recorder.appended
        assert received == sorted(set(received)), "nothing doubled, nothing overtaken"
        assert len(received) < sent
        assert link.stats(Channel.BULK).dropped_frames >= 1
        assert link.stats(Channel.RAFT).connects == 1, "the other stream was left alone"
        assert link.one.recorder.losses == []


@pytest.mark.usefixtures("patient_probe")
async def test_frames_for_an_offline_peer_are_dropped(link: Link) -> None:
    await link.two.stop()
    await link.one.recorder.until(lambda: bool(link.one.recorder.losses))
    link.one.transport.send(TWO, Channel.RAFT, heartbeat(1))
    assert link.stats().dropped_frames == 1
    await link.two.start()
    await link.up(times=2)
    await link.carries(2)
    assert link.two.recorder.beats == [2]


async def test_frames_sent_from_inside_the_peer_connected_callback_are_delivered(link: Link) -> None:
    """A leader sends a probe as soon as it learns of a new stream."""
    recorder = link.one.recorder
    remember = recorder.on_peer_up

    def probe_at_once(node: NodeId, channel: Channel) -> None:
        remember(node, channel)
        link.one.transport.send(node, channel, reply(9))

    recorder.on_peer_up = probe_at_once  # type: ignore[method-assign]
    link.relay.cut()
    await link.two.recorder.until(lambda: len(link.two.recorder.frames) == 2)
    assert [frame for _, frame in link.two.recorder.frames] == [reply(9), reply(9)]


async def test_set_peers_redials_a_changed_address_and_drops_removed_peers(link: Link) -> None:
    link.one.transport.set_peers({TWO: ("127.0.0.1", link.two.port)})
    await link.relay.close()  # nothing goes through it any more
    assert not link.one.transport.is_connected(TWO)
    await link.up(times=2)
    await link.carries(1)
    assert link.one.transport.is_connected(TWO)
    link.one.transport.set_peers({})
    assert link.one.transport.stats == ()
    link.one.transport.send(TWO, Channel.RAFT, heartbeat(2))
    assert link.one.transport.frames_to_unknown_peers == 1


async def test_setting_the_same_peers_changes_nothing(link: Link) -> None:
    link.one.transport.set_peers({TWO: ("127.0.0.1", link.relay.port)})
    await link.carries(1)
    assert link.stats().connects == 1


@pytest.mark.usefixtures("patient_probe")
async def test_explicit_peer_reconnect_request_skips_the_backoff(link: Link, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_stream, "BACKOFF_MIN_S", 10_000.0)
    monkeypatch.setattr(peer_stream, "BACKOFF_MAX_S", 10_000.0)
    await link.two.stop()
    await link.one.recorder.until(lambda: bool(link.one.recorder.losses))
    await link.two.start()
    link.one.transport.redial_now(TWO)
    await link.up(times=2)


async def test_refused_dials_do_not_leak_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node that has lost its disk refuses its peers until it is repaired. They must close their connections without
    the garbage collector, which rarely runs on an idle node."""
    monkeypatch.setattr(peer_stream, "BACKOFF_MAX_S", 0.01)
    one = await Node(1).start()
    two = await Node(2, cluster_id="another").start()
    relay = await Relay(two.port).start()
    gc.disable()
    try:
        one.transport.set_peers({TWO: ("127.0.0.1", relay.port)})
        await relay.until(lambda: relay.connections > 20)
        await relay.until(lambda: relay.open_ends <= 2 * len(Channel))
    finally:
        gc.enable()
        await one.stop()
        await two.stop()
        await relay.close()


async def test_closed_transport_makes_no_more_callbacks(link: Link) -> None:
    await link.one.transport.close()
    heard = list(link.one.recorder.log)
    await link.two.stop()
    await link.one.transport.close()
    assert link.one.recorder.log == heard


async def test_transport_close_does_not_wait_for_a_stalled_peer(link: Link) -> None:
    link.relay.forward.clear()
    async with asyncio.timeout(TIMEOUT_S):
        while link.stats(Channel.BULK).overflows == 0:
            queued, messages = link.stats(Channel.BULK).frames, link.stats(Channel.BULK).messages
            link.one.transport.send(TWO, Channel.BULK, append(1, bytes(1_000_000)))
            await asyncio.sleep(0)
            if queued > messages + 8:  # a write waits for the socket, and more behind it
                break
        await link.one.transport.close()


async def test_raft_control_messages_bulk_data_and_forwarded_rpcs_use_three_separate_peer_connections(
    link: Link,
) -> None:
    """A snapshot or a forwarded call never delays a heartbeat."""
    request = peer_pb2.ForwardRequest(cluster_id=CLUSTER)
    await link.one.transport.forward(TWO, request, TIMEOUT_S)
    assert link.relay.connections == 3


async def test_link_stats_count_frames_messages_and_bytes(link: Link) -> None:
    for sent in ([1], [1, 2]):
        link.one.transport.send(TWO, Channel.RAFT, heartbeat(sent[-1]))
        await link.two.recorder.until(lambda sent=sent: link.two.recorder.beats == sent)
    stats = link.stats()
    assert (stats.frames, stats.messages, stats.dropped_frames, stats.overflows) == (2, 2, 0, 0)
    inbound = link.two.server.stats
    assert (inbound.streams, inbound.messages, inbound.bytes) == (2, 2, stats.bytes)


async def test_peer_handshake_timeout_is_extended_if_the_peer_is_overloaded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_stream, "HANDSHAKE_TIMEOUT_S", 1e-9)
    one = await Node(1).start()
    two = await Node(2).start()
    one.transport.slack = lambda node: TIMEOUT_S * 1e9
    one.transport.set_peers({TWO: ("127.0.0.1", two.port)})
    await one.recorder.until(lambda: len(one.recorder.ups) == len(Channel))
    assert one.transport.is_connected(TWO)
    await one.stop()
    await two.stop()
