"""Runs a node with fault injection wrappers around its incoming peer traffic and its disk writes.

``python -m raftmq.testing.chaos.faulty_node -m raftmq serve ...`` otherwise equals ``python -m raftmq serve ...``.
The experiment controls the wrappers through the file that ``node_faults.py`` describes.

The write layer kills the process at a chosen kind of write, at one of three points:

    before-write        before-sync      after-sync
         |  one batch of writes  |  sync  |  ... peers and clients are answered

A batch holds the pending writes of all partitions of the node, so a crash affects more than one partition.
"""

from __future__ import annotations

import asyncio
import os
import random
import runpy
import signal
import sys
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from contextlib import aclosing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

from raftmq.common.ids import BootCount, GroupId, NodeId
from raftmq.internal.v1 import peer_pb2
from raftmq.internal.v1.queue_links_pb2 import LinkRequests
from raftmq.node.io_interfaces import (
    Channel,
    DuplexReceiver,
    Frame,
    PeerInfo,
    PutReplica,
    PutState,
    Receiver,
    ReplicaRow,
    StateKind,
    Store,
    TruncateFrom,
    WriteOp,
)
from raftmq.node.storage.rocksdb_store import RocksStore
from raftmq.node.transport.queue_link_calls import InboundLink
from raftmq.node.transport.server import ForwardHandler, IdentifyHandler, PeerServer
from raftmq.testing.chaos.node_faults import VARIABLE, FaultCounterCell, Order, SharedCounters, Write, is_marked

REMEMBERED = 2_000
"""The number of frames kept for replay, which is about ten seconds of a busy node's traffic."""
LATE_S = (0.002, 0.08)
"""The range of the delay of a reordered or duplicated frame."""
LOOK_S = 0.02
"""The interval at which held frames are checked."""


class FaultyReceiver:
    """Wraps a node's receiver of peer messages (frames), to duplicate, delay, replay or drop them on command."""

    def __init__(self, receiver: Receiver, cells: SharedCounters, rng: random.Random) -> None:
        self._wrapped_receiver = receiver
        self._shared_counters = cells
        self._rng = rng
        self._held_frames: deque[tuple[PeerInfo, Frame]] = deque()
        self._replayable_frames: deque[tuple[PeerInfo, Frame]] = deque(maxlen=REMEMBERED)
        self._peer_boot_counts: dict[NodeId, BootCount] = {}

    def on_peer_up(self, node: NodeId, channel: Channel) -> None:
        self._wrapped_receiver.on_peer_up(node, channel)

    def on_peer_lost(self, node: NodeId, boot: BootCount) -> None:
        self._wrapped_receiver.on_peer_lost(node, boot)

    def on_frame(self, peer: PeerInfo, frame: Frame) -> None:
        cells = self._shared_counters
        self._count(FaultCounterCell.ARRIVED)
        self._peer_boot_counts[peer.node] = peer.boot
        if is_marked(cells, Order.DROP_FROM, peer.node):
            self._count(FaultCounterCell.DROPPED)
        elif is_marked(cells, Order.HOLD_FROM, peer.node) or any(
            held.node == peer.node for held, _ in self._held_frames
        ):
            self._hold_back(peer, frame)
        elif is_marked(cells, Order.DELAY_FROM, peer.node):
            self._count(FaultCounterCell.DELAYED)
            self._deliver_later(cells[Order.DELAY_MS] / 1000, peer, frame)
        elif self._should_inject(Order.REORDER):
            self._count(FaultCounterCell.REORDERED)
            messages = list(frame.messages)
            self._rng.shuffle(messages)
            self._deliver_later(self._rng.uniform(*LATE_S), peer, replace(frame, messages=tuple(messages)))
        else:
            self._wrapped_receiver.on_frame(peer, frame)
            self._duplicate_or_replay(peer, frame)

    def _duplicate_or_replay(self, peer: PeerInfo, frame: Frame) -> None:
        """Duplicate a frame that was delivered normally, and sometimes replay an old one."""
        if self._should_inject(Order.DUPLICATE):
            self._count(FaultCounterCell.DUPLICATED)
            self._deliver_later(self._rng.choice((0.0, self._rng.uniform(*LATE_S))), peer, frame)
        if self._replayable_frames and self._should_inject(Order.REPLAY):
            old_peer, old = self._replayable_frames[self._rng.randrange(len(self._replayable_frames))]
            # A stream from another boot of the node would have been rejected.
            if self._peer_boot_counts[old_peer.node] == old_peer.boot:
                self._count(FaultCounterCell.REPLAYED)
                self._deliver_later(0.0, old_peer, old)
        self._replayable_frames.append((peer, frame))

    def _should_inject(self, order: Order) -> bool:
        share = self._shared_counters[order]
        return share > 0 and self._rng.randrange(1000) < share

    def _deliver_later(self, seconds: float, peer: PeerInfo, frame: Frame) -> None:
        asyncio.get_running_loop().call_later(seconds, self._wrapped_receiver.on_frame, peer, frame)

    def _hold_back(self, peer: PeerInfo, frame: Frame) -> None:
        self._count(FaultCounterCell.HELD)
        self._held_frames.append((peer, frame))
        if len(self._held_frames) == 1:
            asyncio.get_running_loop().call_later(LOOK_S, self._deliver_held_frames)

    def _deliver_held_frames(self) -> None:
        """Deliver, in order, the buffered peer messages whose link is no longer cut."""
        waiting = self._held_frames
        self._held_frames = deque()
        for peer, frame in waiting:
            if is_marked(self._shared_counters, Order.HOLD_FROM, peer.node):
                self._held_frames.append((peer, frame))
            else:
                self._wrapped_receiver.on_frame(peer, frame)
        if self._held_frames:
            asyncio.get_running_loop().call_later(LOOK_S, self._deliver_held_frames)

    def wrap_handler[RequestT, AnswerT](
        self, answer: Callable[[RequestT], Awaitable[AnswerT]], caller: Callable[[RequestT], int]
    ) -> Callable[[RequestT], Awaitable[AnswerT]]:
        """Wrap the handler of a peer call, so that the call is delayed or hangs while the link to its caller is slow or
        cut.
        """

        async def answer_with_faults(request: RequestT) -> AnswerT:
            node = caller(request)
            await self._delay_call_from(node)
            response = await answer(request)
            await self._hang_if_responses_blocked(node)
            return response

        return answer_with_faults

    async def parts(
        self, node: int, parts: AsyncGenerator[peer_pb2.SnapshotPart]
    ) -> AsyncGenerator[peer_pb2.SnapshotPart]:
        """Yield the chunks of a snapshot that `node` fetches. Cutting the link stops the transfer for good."""
        await self._delay_call_from(node)
        async with aclosing(parts):
            async for part in parts:
                await self._hang_if_responses_blocked(node)
                yield part

    def wrap_link(self, node: int, link: InboundLink, transfer: Callable[[bytes], None]) -> Callable[[bytes], None]:
        """Wrap one direction of the queue link of `node`. A fault loses its next message and closes it, so that its
        requests become calls, which hang or are delayed."""
        orders = (Order.DROP_FROM, Order.HOLD_FROM, Order.DELAY_FROM, Order.MUTE_TO)

        def transfer_with_faults(message: bytes) -> None:
            if any(is_marked(self._shared_counters, order, node) for order in orders):
                link.close()
            else:
                transfer(message)

        return transfer_with_faults

    async def _delay_call_from(self, node: int) -> None:
        """Apply the injected delay to a call from `node`. Never returns if a fault blocks calls from that node."""
        cells = self._shared_counters
        if is_marked(cells, Order.DROP_FROM, node) or is_marked(cells, Order.HOLD_FROM, node):
            await self._block_forever()
        if is_marked(cells, Order.DELAY_FROM, node):
            await asyncio.sleep(2 * cells[Order.DELAY_MS] / 1000)

    async def _hang_if_responses_blocked(self, node: int) -> None:
        """Return at once, or never if an injected fault blocks responses to `node`."""
        if is_marked(self._shared_counters, Order.MUTE_TO, node):
            await self._block_forever()

    async def _block_forever(self) -> None:
        """Block until the caller gives up and cancels the call."""
        self._count(FaultCounterCell.CALLS)
        await asyncio.Event().wait()

    def _count(self, count: FaultCounterCell) -> None:
        self._shared_counters[count] += 1


def install(cells: SharedCounters, rng: random.Random) -> None:
    """Wrap the frame receiver of every peer listener that is created from now on, to inject message faults."""
    original: Callable[..., None] = PeerServer.__init__
    fetch = PeerServer._fetch_snapshot
    admit = PeerServer._admit_queue_link
    layers: WeakKeyDictionary[PeerServer, FaultyReceiver] = WeakKeyDictionary()

    def around(
        server: PeerServer,
        address: str,
        identity: PeerInfo,
        cluster_id: str,
        receiver: Receiver,
        forward_handler: ForwardHandler,
        identify_handler: IdentifyHandler,
        *rest: Any,
        **options: Any,
    ) -> None:
        layer = layers[server] = FaultyReceiver(receiver, cells, rng)
        forward = layer.wrap_handler(forward_handler, lambda request: request.from_node)
        identify = layer.wrap_handler(
            identify_handler, lambda request: getattr(request, "from").node
        )  # a keyword in Python
        original(server, address, identity, cluster_id, layer, forward, identify, *rest, **options)

    async def around_fetch(
        server: PeerServer, request: peer_pb2.FetchSnapshotRequest, call: Any
    ) -> AsyncGenerator[peer_pb2.SnapshotPart]:
        # The snapshot handler does not know which node is fetching, so the call itself is wrapped.
        async with aclosing(layers[server].parts(request.from_node, fetch(server, request, call))) as parts:
            async for part in parts:
                yield part

    def around_admit(server: PeerServer, hello: LinkRequests, call: InboundLink) -> DuplexReceiver:
        wrap = partial(layers[server].wrap_link, hello.from_node, call)
        call.send = wrap(call.send)  # type: ignore[method-assign, assignment]
        call.on_message = wrap(call.on_message)  # type: ignore[method-assign, assignment]
        return admit(server, hello, call)

    PeerServer._admit_queue_link = around_admit  # type: ignore[method-assign, assignment]
    PeerServer.__init__ = around  # type: ignore[method-assign, assignment]
    PeerServer._fetch_snapshot = around_fetch  # type: ignore[method-assign, assignment]


# -- writes ------------------------------------------------------------------------------------------------------------


def find_group_with_write(write: Write, ops: Iterable[WriteOp], before: Iterable[ReplicaRow]) -> GroupId | None:
    """Return the first Raft group for which `ops` contain the given kind of write, or None.

    `before` holds the previous stored state of the replicas.
    """
    rows = {row.group: row for row in before}
    groups = {row.generation: row.group for row in rows.values()}
    for op in ops:
        match op:
            case PutReplica(row):
                if row.group in rows and _is_write_of_kind(write, rows[row.group], row):
                    return row.group
                rows[row.group] = row
            # State with any other storage generation belongs to a snapshot that is not installed yet.
            case PutState(generation, StateKind.APPLIED) if write is Write.APPLIED_STATE and generation in groups:
                return groups[generation]
            case TruncateFrom(generation) if write is Write.LOG_TRUNCATION:
                return groups[generation]
    return None


def _is_write_of_kind(write: Write, old: ReplicaRow, new: ReplicaRow) -> bool:
    if old.generation != new.generation:
        return write is Write.SNAPSHOT_INSTALL and new.generation == old.installing
    match write:
        case Write.HARD_STATE:
            return new.hard_state != old.hard_state
        case Write.MEMBERSHIP_CHANGE:
            return not set(new.memberships) <= set(old.memberships)
        case _:
            return False


def die() -> None:
    """Kill this process immediately, without flushing, closing or logging anything."""
    os.kill(os.getpid(), signal.SIGKILL)


class CrashInjector:
    """Wraps the writes and syncs of one store on its storage thread, and kills the process at the chosen point."""

    def __init__(self, cells: SharedCounters, die: Callable[[], None] = die) -> None:
        self._shared_counters = cells
        self._kill_process = die
        self._group_awaiting_sync: GroupId | None = None
        """The group whose write was chosen, if the process is to die after the next sync."""

    def write(self, store: Store, ops: Sequence[WriteOp], write: Callable[[], None]) -> None:
        wanted = self._shared_counters[Order.WRITE]
        group = find_group_with_write(Write(wanted), ops, store.replicas()) if wanted else None
        if group is None:
            write()
            return
        if self._should_crash_now(Order.DIE_BEFORE_WRITE):
            self._record_crash_and_die(group)
        write()
        if self._should_crash_now(Order.DIE_BEFORE_SYNC):
            self._record_crash_and_die(group)
        if self._should_crash_now(Order.DIE_AFTER_SYNC):
            self._group_awaiting_sync = group

    def sync(self, sync: Callable[[], None]) -> None:
        sync()
        if self._group_awaiting_sync is not None:
            self._record_crash_and_die(self._group_awaiting_sync)

    def _should_crash_now(self, order: Order) -> bool:
        """Count a write towards the configured crash point, and return whether the node should crash now."""
        left = self._shared_counters[order]
        if left > 0:
            self._shared_counters[order] = left - 1
        return left == 1

    def _record_crash_and_die(self, group: GroupId) -> None:
        self._shared_counters[FaultCounterCell.DIED_GROUP] = group
        self._shared_counters[FaultCounterCell.DIED] += 1
        self._kill_process()


def install_crash_injector(cells: SharedCounters) -> None:
    """Wrap the store that this process opens, so that the process can be crashed at a chosen write."""
    layer = CrashInjector(cells)
    write = RocksStore.write
    sync = RocksStore.sync

    def around_write(store: RocksStore, ops: Sequence[WriteOp]) -> None:
        layer.write(store, ops, lambda: write(store, ops))

    def around_sync(store: RocksStore) -> None:
        layer.sync(lambda: sync(store))

    RocksStore.write = around_write  # type: ignore[method-assign, assignment]
    RocksStore.sync = around_sync  # type: ignore[method-assign, assignment]


def main() -> None:
    cells = SharedCounters(Path(os.environ[VARIABLE]), create=False)
    install(cells, random.Random())
    install_crash_injector(cells)
    _, option, module, *arguments = sys.argv
    assert option == "-m", "started by raftmq.testing.chaos.node_faults only"
    sys.argv = [module, *arguments]
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
