"""The simulated network, which carries streams of frames between nodes and calls to nodes.

A link has a direction, and each direction its own connections, as in production: node i sends to j on streams that i
opened. A link can be *cut* in three ways:

    DROP     a black hole: what is sent is lost, and the connection with it, once one end notices
    HOLD     nothing arrives, but nothing is lost: it comes late, in order, when the link is healed
    REFUSE   a proxy in between closes everything: dials are refused, which looks like the death of the other process

Streams are TCP: in order, and a loss ends the stream. A seed may also enable *unruly* messages, which are lost without
an end of the stream, duplicated, reordered, or delivered much later. TCP does none of that, but the core tolerates it.
A call is one request and one answer, either of which may be lost.

A stream or call between nodes may take a path through relays. It then needs every link and every node on that path.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from enum import Enum
from itertools import pairwise
from random import Random
from typing import TYPE_CHECKING

from raftmq.common import grpc_status
from raftmq.common.ids import NodeId
from raftmq.errors import Outcome, RaftmqError, Unavailable
from raftmq.node.io_interfaces import Frame
from raftmq.node.transport.route_table import DIRECT, Path
from raftmq.testing.sim.world.event_loop import Handle
from raftmq.testing.sim.world.process import Process, random_between

if TYPE_CHECKING:
    import asyncio

    from raftmq.testing.sim.world.cluster import SimCluster
    from raftmq.testing.sim.world.node import NodeProcess
    from raftmq.testing.sim.world.peer_connections import Dialer


class CutMode(Enum):
    """What a cut link does with traffic: drop it, hold it until the link is healed, or refuse connections."""

    DROP = "drop"
    HOLD = "hold"
    REFUSE = "refuse"


SILENT = (CutMode.DROP, CutMode.HOLD)
"""The cuts that neither end is notified of."""


@dataclass(slots=True)
class NetworkConditions:
    """The latency and error rates of the network. Times are in microseconds, and probabilities are per message."""

    latency: tuple[int, int] = (100, 1_500)
    call_loss: float = 0.0
    """The probability that a request or a response is lost."""
    lost: float = 0.0
    doubled: float = 0.0
    overtaken: float = 0.0
    stale: float = 0.0
    """The probability that a frame is delivered again up to ``stale_micros`` later, even if its stream has ended."""
    stale_micros: int = 3_000_000

    @property
    def has_peer_message_faults(self) -> bool:
        return bool(self.lost or self.doubled or self.overtaken or self.stale)

    @property
    def has_faults(self) -> bool:
        return self.has_peer_message_faults or bool(self.call_loss)

    def __str__(self) -> str:
        odds = {"lost": self.lost, "twice": self.doubled, "overtaken": self.overtaken, "stale": self.stale}
        shares = [f"{name} {share:.0%}" for name, share in odds.items() if share]
        return f"messages between nodes: {', '.join(shares) or 'none lost'}; calls lost: {self.call_loss:.0%}"

    def disable_faults(self) -> None:
        """Turn off all random message faults."""
        self.call_loss = self.lost = self.doubled = self.overtaken = self.stale = 0.0


KEEPALIVE_MICROS = (1_300_000, 2_300_000)
"""How long a dead connection goes unnoticed."""


@dataclass(slots=True, eq=False)
class Stream:
    """One accepted connection between two nodes, with the messages that it buffers while its link is cut."""

    dialer: Dialer
    target: NodeProcess
    path: Path = DIRECT
    last_arrival: int = 0
    held: list[Frame] = field(default_factory=list)
    is_open: bool = True
    is_broken: bool = False
    """Whether a relayed stream has lost a frame, so that nothing more arrives."""
    has_timed_out: bool = False

    @property
    def link(self) -> tuple[int, int]:
        return self.dialer.source.number, self.target.number


class Network:
    """Connects nodes and clients, which are identified by number, and tracks the links that are cut."""

    def __init__(self, cluster: SimCluster) -> None:
        self.conditions = replace(cluster.plan.conditions, call_loss=0.0)
        self.has_relays = cluster.plan.relays
        self.path_changes: Counter[str] = Counter()
        self.delivered = 0
        self.rejections: Counter[str] = Counter()
        """How calls to nodes failed, by reason."""
        self.transfers: Counter[str] = Counter()
        """The outcomes of snapshot transfers."""
        self.stream_receives: Counter[str] = Counter()
        """The outcomes of Receive calls on Work streams."""
        self._cluster = cluster
        self._agenda = cluster.agenda
        self._rng = Random(f"network {cluster.plan.seed}")
        self._cuts: dict[tuple[int, int], CutMode] = {}
        self._streams: dict[tuple[int, int], list[Stream]] = {}
        self._ended_streams_with_frames: dict[tuple[int, int], list[Stream]] = {}
        """Streams that ended while frames were held on them.

        Those frames arrive late, when they are no longer expected.
        """
        self.unanswered: dict[Call, None] = {}
        """Calls whose request or answer was lost."""

    def find(self, number: int) -> NodeProcess | None:
        """Return the process that runs on a node, if any."""
        node = self._cluster.nodes.get(number)
        return None if node is None else node.process

    # -- faults ------------------------------------------------------------------------------------------------------

    def cut(self, source: int, target: int, how: CutMode) -> None:
        """Cut the link from `source` to `target`, one way."""
        self._cuts[source, target] = how
        for stream in self._direct_streams(source, target):
            if how is CutMode.REFUSE:
                self.end(stream)
            else:
                self._agenda.after(self._rng.randint(*KEEPALIVE_MICROS), self._time_out_if_still_cut, stream, how)

    def heal(self, source: int, target: int) -> None:
        """Restore one link. Buffered messages are delivered, and the streams of a link that dropped data are closed."""
        how = self._cuts.pop((source, target), None)
        streams = self._direct_streams(source, target)
        for stream in [*self._ended_streams_with_frames.pop((source, target), []), *streams]:
            if how is CutMode.DROP:
                self.end(stream)
            held = stream.held
            stream.held = []
            for frame in held:
                self._send(stream, frame)
            self.send_relay_offer(stream)

    def _direct_streams(self, source: int, target: int) -> list[Stream]:
        return [stream for stream in self._streams.get((source, target), []) if stream.path == DIRECT]

    def heal_all(self) -> None:
        """Restore every link, and reset the connections on which something was lost."""
        for source, target in sorted(self._cuts):
            self.heal(source, target)
        for call in list(self.unanswered):
            call.reset_connection()

    def find_cut(self, source: int, target: int, path: Path = DIRECT) -> CutMode | None:
        """Return the first obstacle on the way. A dead relay refuses connections, and a paused one is silent."""
        for near, far in pairwise((source, *path)):
            if (how := self._cuts.get((near, far))) is not None:
                return how
            if (relay := self.find(far)) is None or relay.node_core is None:
                return CutMode.REFUSE
            if relay.is_paused:
                return CutMode.DROP
        return self._cuts.get((path[-1] if path else source, target))

    @property
    def cuts(self) -> dict[tuple[int, int], CutMode]:
        return dict(sorted(self._cuts.items()))

    def reset_all_streams(self) -> None:
        for _, streams in sorted(self._streams.items()):
            for stream in list(streams):
                self.end(stream)

    def _time_out_if_still_cut(self, stream: Stream, how: CutMode) -> None:
        if self.find_cut(*stream.link, stream.path) is how:
            self._time_out(stream)

    def _time_out(self, stream: Stream) -> None:
        stream.has_timed_out = True
        self._close_stream(stream)

    def on_process_died(self, process: NodeProcess, silently: bool) -> None:
        """Handle the death of `process`, which breaks its connections.

        Its peers notice by a reset or, if `silently` (the machine is gone too), by keepalive.
        """
        for (source, target), streams in sorted(self._streams.items()):
            for stream in list(streams):
                if target == process.number and (silently or (source, target) in self._cuts):
                    self._agenda.after(self._rng.randint(*KEEPALIVE_MICROS), self._close_stream, stream)
                elif target == process.number:
                    self.end(stream)
                elif source == process.number:
                    streams.remove(stream)  # its earlier frames are still in flight, and it need not be notified

    def on_process_paused(self, process: NodeProcess) -> None:
        """Handle a paused process: schedule the streams to it to break when their keepalive expires."""
        for (_, target), streams in sorted(self._streams.items()):
            for stream in streams:
                if target == process.number:
                    self._agenda.after(self._rng.randint(*KEEPALIVE_MICROS), self._time_out_if_still_paused, stream)

    def _time_out_if_still_paused(self, stream: Stream) -> None:
        if stream.target.is_paused and stream.target.is_alive:
            self._time_out(stream)

    # -- streams -----------------------------------------------------------------------------------------------------

    def delay(self) -> int:
        """Draw the one-way latency of a message."""
        return random_between(self._rng, self.conditions.latency)

    def after(self, micros: int, call: Callable[..., None], *arguments: object) -> None:
        self._agenda.after(micros, call, *arguments)

    def after_latency(self, call: Callable[..., None], *arguments: object) -> None:
        """Schedule a call after a one-way latency."""
        self._agenda.after(self.delay(), call, *arguments)

    def dial(self, dialer: Dialer, attempt: int) -> None:
        self.after_latency(self._on_dial_arrived, dialer, attempt)

    def _on_dial_arrived(self, dialer: Dialer, attempt: int) -> None:
        how = self.find_cut(dialer.source.number, dialer.node, dialer.path)
        if how in SILENT:
            return  # the dialer times out
        process = self.find(dialer.node)
        if how is CutMode.REFUSE or process is None or not process.listens_at(dialer.port):
            self.after_latency(dialer.source.post, dialer.on_refused, attempt)
        else:
            process.post(self._handle_hello, dialer, attempt, process)

    def _handle_hello(self, dialer: Dialer, attempt: int, process: NodeProcess) -> None:
        """Accept or refuse the handshake of a new peer stream. This runs on the target node's event loop."""
        stream = Stream(dialer, process, dialer.path)
        if process.node_core is not None and dialer.source.is_alive and process.accept(stream):
            self.after_latency(self._on_dial_answered, dialer, attempt, stream)
        else:
            self.after_latency(dialer.source.post, dialer.on_refused, attempt)

    def _on_dial_answered(self, dialer: Dialer, attempt: int, stream: Stream) -> None:
        if not self.find_cut(*stream.link, stream.path) and stream.target.is_alive:
            dialer.source.post(dialer.on_accepted, attempt, stream)

    def on_stream_opened(self, stream: Stream) -> None:
        self._streams.setdefault(stream.link, []).append(stream)
        if not stream.target.is_alive:
            self.end(stream)
        elif stream.target.is_paused:
            self._agenda.after(self._rng.randint(*KEEPALIVE_MICROS), self._time_out_if_still_paused, stream)
        elif (how := self.find_cut(*stream.link, stream.path)) is not None:
            self._agenda.after(self._rng.randint(*KEEPALIVE_MICROS), self._time_out_if_still_cut, stream, how)
        self.send_relay_offer(stream)

    def announce_relay_offer(self, process: NodeProcess) -> None:
        """Send the new offer of `process` on all streams that it has accepted."""
        for _, streams in sorted(self._streams.items()):
            for stream in streams:
                if stream.target is process:
                    self.send_relay_offer(stream)

    def send_relay_offer(self, stream: Stream) -> None:
        if self.has_relays:
            self.after_latency(self._on_relay_offer_arrived, stream)

    def _on_relay_offer_arrived(self, stream: Stream) -> None:
        """Deliver the newest offer, so that offers keep their order."""
        if stream.target.links is not None and not self.find_cut(*stream.link, stream.path):
            stream.dialer.source.post(stream.dialer.on_relay_offer, stream, stream.target.links.offer)

    def end(self, stream: Stream) -> None:
        """Break the connection. Its dialer notices after a one-way latency."""
        self.after_latency(self._close_stream, stream)

    def _close_stream(self, stream: Stream) -> None:
        if stream.is_open:
            stream.is_open = False
            streams = self._streams.get(stream.link, [])
            if stream in streams:
                streams.remove(stream)
            if stream.held:
                self._ended_streams_with_frames.setdefault(stream.link, []).append(stream)
            stream.dialer.source.post(stream.dialer.on_stream_ended, stream)

    def send(self, stream: Stream, frame: Frame) -> None:
        self._cluster.checker.on_send(stream.dialer.source, frame)
        if self.conditions.has_peer_message_faults:
            self._send_with_faults(stream, frame)
        else:
            self._send(stream, frame)

    def _send(self, stream: Stream, frame: Frame) -> None:
        arrival = max(stream.last_arrival, self._agenda.now + self.delay() * (len(stream.path) + 1))
        stream.last_arrival = arrival
        self._agenda.after(arrival - self._agenda.now, self._on_frame_arrived, stream, frame)

    def _send_with_faults(self, stream: Stream, frame: Frame) -> None:
        rng = self._rng
        conditions = self.conditions
        parts = [frame]
        if len(frame.messages) > 1:
            parts = [Frame(frame.heartbeat, frame.heartbeat_ack, (), frame.notices)] if frame.heartbeat else []
            parts += [Frame(messages=(message,)) for message in frame.messages]
        for part in parts:
            if rng.random() < conditions.stale:
                self._agenda.after(rng.randint(1_000, conditions.stale_micros), self._deliver_stale_frame, stream, part)
            if rng.random() < conditions.lost:
                continue
            if rng.random() < conditions.doubled:
                self.after_latency(self._on_frame_arrived, stream, part)
            if rng.random() < conditions.overtaken:
                self._agenda.after(self.delay() + rng.randint(0, 20_000), self._on_frame_arrived, stream, part)
            else:
                self._send(stream, part)

    def _on_frame_arrived(self, stream: Stream, frame: Frame) -> None:
        if stream.is_broken:
            return
        how = self.find_cut(*stream.link, stream.path)
        if how is not None and stream.path != DIRECT:
            stream.is_broken = True
            if how is CutMode.REFUSE:
                self.end(stream)
            else:
                self._agenda.after(self._rng.randint(*KEEPALIVE_MICROS), self._time_out, stream)
        elif how is CutMode.HOLD or stream.held:
            stream.held.append(frame)
        elif how is None and stream.target.is_current_connection(stream):
            self._deliver(stream, frame)
        elif how is None and stream is stream.dialer.stream:
            self.end(stream)  # A late hello has replaced it, and the listener says so.

    def _deliver_stale_frame(self, stream: Stream, frame: Frame) -> None:
        if not self.find_cut(*stream.link, stream.path):
            self._deliver(stream, frame)

    def _deliver(self, stream: Stream, frame: Frame) -> None:
        target = stream.target
        if target.is_alive:
            self.delivered += 1
            frame = self._cluster.trace_arrival(stream.dialer.source, target, stream.dialer.channel, frame)
            target.post(target.core.gate.on_frame, stream.dialer.source.info, frame)

    def probe_peer_liveness(self, dialer: Dialer) -> None:
        """Check whether the peer's process is gone. Only a refused connection proves it; see
        ``transport.liveness_probe``."""
        self._agenda.after(2 * self.delay(), self._answer_probe, dialer)

    def _answer_probe(self, dialer: Dialer) -> None:
        how = self._cuts.get((dialer.source.number, dialer.node))
        gone = how is CutMode.REFUSE or (how is None and self.find(dialer.node) is None)
        dialer.source.post(dialer.on_probe_result, gone)

    # -- calls -------------------------------------------------------------------------------------------------------

    async def call(
        self,
        source: Process,
        node: NodeId,
        serve: Callable[[NodeProcess], Awaitable[bytes]],
        timeout_s: float,
        path: Path = DIRECT,
    ) -> bytes:
        """Send one request and return its response. Raises the RaftmqError that the gRPC status would map to."""
        return await Call(self, source, node, serve, timeout_s, path).run()


CONNECT_MICROS = 1_000_000
"""How long a connection attempt waits for an answer."""


class Call:
    """One in-flight request to a node, and its response."""

    def __init__(
        self,
        network: Network,
        source: Process,
        node: NodeId,
        serve: Callable[[NodeProcess], Awaitable[bytes]],
        timeout_s: float,
        path: Path,
    ) -> None:
        self._network = network
        self._agenda = network._agenda
        self._rng = network._rng
        self._source = source
        self._link = (source.number, int(node), path)
        self._node = node
        self._serve = serve
        self._timeout_s = timeout_s
        self._response_future: asyncio.Future[bytes] = source.loop.create_future()
        self._task: asyncio.Task[None] | None = None
        self._target: NodeProcess | None = None
        self._deadline_timer: Handle | None = None
        """The timer on the target node for the deadline of the request."""

    async def run(self) -> bytes:
        loop = self._source.loop
        timer = loop.call_later(
            self._timeout_s, self._complete, grpc_status.decode("DEADLINE_EXCEEDED", "no answer", ())
        )
        cut = self._network.find_cut(*self._link)
        if cut in SILENT and self._rng.random() < 0.5:
            # The connection is known to be dead already.
            delay = min(CONNECT_MICROS, int(self._timeout_s * 900_000))
            self._agenda.after(delay, self._source.post, self._complete, self._no_connection_error())
        elif not self._should_lose_message() and cut not in SILENT:
            self._network.after_latency(self._on_request_arrived)
        else:
            self.lose_message()
        if self._network.has_relays and self._network.find(self._source.number) is self._source:
            self._schedule_ping()
        try:
            return await self._response_future
        finally:
            timer.cancel()
            self._network.unanswered.pop(self, None)
            if self._task is not None and not self._task.done():
                # The stream is reset, and the other side's handler cancelled.
                self._network.after_latency(self._cancel_handler)

    def _schedule_ping(self) -> None:
        self._agenda.after(self._rng.randint(*KEEPALIVE_MICROS), self._fail_if_connection_dead)

    def _fail_if_connection_dead(self) -> None:
        """Fail a node's call whose connection is dead. Runs without relays are harsher, and wait for its deadline."""
        if self._response_future.done() or not self._source.is_alive:
            return
        if self in self._network.unanswered or self._network.find_cut(*self._link):
            self._source.post(self._complete, grpc_status.decode("UNAVAILABLE", "a ping was not answered", ()))
        else:
            self._schedule_ping()

    def _should_lose_message(self) -> bool:
        return self._rng.random() < self._network.conditions.call_loss

    def lose_message(self) -> None:
        """Lose the request or its response. The caller notices only at its deadline, or when all links are healed."""
        if not self._response_future.done():
            self._network.unanswered[self] = None

    def _complete(self, result: bytes | RaftmqError) -> None:
        """Complete the call with a response or an error. Only the first result counts."""
        if self._response_future.done():
            return
        if isinstance(result, RaftmqError):
            self._response_future.set_exception(result)
        else:
            self._response_future.set_result(result)

    def _no_connection_error(self) -> RaftmqError:
        return Unavailable(f"no connection to node {self._node}", outcome=Outcome.NOT_APPLIED)

    def _on_request_arrived(self) -> None:
        cut = self._network.find_cut(*self._link)
        process = self._network.find(self._node)
        if cut in SILENT:
            self.lose_message()
        elif cut is CutMode.REFUSE or process is None:
            self._network.after_latency(self._source.post, self._complete, self._no_connection_error())
        else:
            self._network.delivered += 1
            self._target = process
            process.calls[self] = None
            process.post(self._start_handler, process)

    def _start_handler(self, target: NodeProcess) -> None:
        self._task = target.loop.create_task(self._run_handler(target))
        self._deadline_timer = target.loop.call_later(self._timeout_s, self._cancel_handler)

    def _cancel_handler(self) -> None:
        if self._target is not None and self._task is not None and self._target.is_alive:
            self._target.loop.call_soon(self._task.cancel)

    async def _run_handler(self, target: NodeProcess) -> None:
        try:
            data = await self._serve(target)
        except RaftmqError as error:
            self._network.rejections[error.reason] += 1
            wire = grpc_status.encode(error)
            self._reply(grpc_status.decode(wire.code, wire.message, wire.trailers))
        except Exception as bug:  # noqa: BLE001  an unhandled error in a call is a finding
            target.loop.failures.append(bug)
        else:
            self._reply(data)
        finally:
            target.calls.pop(self, None)
            if self._deadline_timer is not None:
                self._deadline_timer.cancel()

    def _reply(self, result: bytes | RaftmqError) -> None:
        if self._should_lose_message():
            self.lose_message()
        else:
            self._network.after_latency(self._on_response_arrived, result)

    def _on_response_arrived(self, result: bytes | RaftmqError) -> None:
        if self._network.find_cut(*self._link) is None:
            self._network.delivered += 1
            self._source.post(self._complete, result)
        else:
            self.lose_message()

    def reset_connection(self) -> None:
        """Reset the call's connection, because the serving process died or the network was healed after losing the
        call.
        """
        if self._network.find_cut(*self._link) is None:
            reset = grpc_status.decode("UNAVAILABLE", "the connection was reset", ())
            self._network.after_latency(self._source.post, self._complete, reset)
        else:
            self.lose_message()
