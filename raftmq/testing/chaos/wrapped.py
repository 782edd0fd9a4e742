"""Runs inside a node of an experiment: ``python -m raftmq.testing.chaos.wrapped -m raftmq serve ...`` does what
``python -m raftmq serve ...`` does, with a layer around what arrives from other nodes, and one around what it writes.
``frames.py`` has the file by which the experiment gives the layers orders.

The layer around writes ends the process at the write that makes something certain durable:

    before-write        before-sync      after-sync
         |  one batch of writes  |  sync  |  ... peers and clients are answered

A batch holds whatever the node's partitions had to write at that moment, so what dies with it is not one partition's
alone.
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
from pathlib import Path
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

from raftmq.common.ids import BootCount, GroupId, NodeId
from raftmq.internal.v1 import peer_pb2
from raftmq.node.interfaces import (
    Channel,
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
from raftmq.node.storage.rocks import RocksStore
from raftmq.node.transport.server import ForwardHandler, IdentifyHandler, PeerServer
from raftmq.testing.chaos.frames import VARIABLE, Count, Order, SharedCounters, Write, is_marked

RequestT = TypeVar("RequestT")
AnswerT = TypeVar("AnswerT")
REMEMBERED = 2_000
"""Frames that may be replayed: some ten seconds of a busy node."""
LATE_S = (0.002, 0.08)
"""How much later than its successors a frame comes that is out of order, and a second copy."""
LOOK_S = 0.02
"""How often held frames are looked at."""


class FaultyReceiver:
    """Hands frames on to the node's own receiver, as the orders say: once, twice, later, again, or never."""

    def __init__(self, receiver: Receiver, cells: SharedCounters, rng: random.Random) -> None:
        self._receiver = receiver
        self._cells = cells
        self._rng = rng
        self._held: deque[tuple[PeerInfo, Frame]] = deque()
        self._past: deque[tuple[PeerInfo, Frame]] = deque(maxlen=REMEMBERED)
        self._boots: dict[NodeId, BootCount] = {}

    def on_peer_up(self, node: NodeId, channel: Channel) -> None:
        self._receiver.on_peer_up(node, channel)

    def on_peer_lost(self, node: NodeId, boot: BootCount) -> None:
        self._receiver.on_peer_lost(node, boot)

    def on_frame(self, peer: PeerInfo, frame: Frame) -> None:
        cells = self._cells
        self._count(Count.ARRIVED)
        self._boots[peer.node] = peer.boot
        if is_marked(cells, Order.DROP_FROM, peer.node):
            self._count(Count.DROPPED)
        elif is_marked(cells, Order.HOLD_FROM, peer.node) or any(held.node == peer.node for held, _ in self._held):
            self._hold(peer, frame)
        elif is_marked(cells, Order.DELAY_FROM, peer.node):
            self._count(Count.DELAYED)
            self._later(cells[Order.DELAY_MS] / 1000, peer, frame)
        elif self._drawn(Order.REORDER):
            self._count(Count.REORDERED)
            messages = list(frame.messages)
            self._rng.shuffle(messages)
            self._later(self._rng.uniform(*LATE_S), peer, replace(frame, messages=tuple(messages)))
        else:
            self._receiver.on_frame(peer, frame)
            self._again(peer, frame)

    def _again(self, peer: PeerInfo, frame: Frame) -> None:
        """What has arrived as it should arrives once more; now and then also something from long ago."""
        if self._drawn(Order.DUPLICATE):
            self._count(Count.DUPLICATED)
            self._later(self._rng.choice((0.0, self._rng.uniform(*LATE_S))), peer, frame)
        if self._past and self._drawn(Order.REPLAY):
            old_peer, old = self._past[self._rng.randrange(len(self._past))]
            # Another boot's stream would have been refused.
            if self._boots[old_peer.node] == old_peer.boot:
                self._count(Count.REPLAYED)
                self._later(0.0, old_peer, old)
        self._past.append((peer, frame))

    def _drawn(self, order: Order) -> bool:
        share = self._cells[order]
        return share > 0 and self._rng.randrange(1000) < share

    def _later(self, seconds: float, peer: PeerInfo, frame: Frame) -> None:
        asyncio.get_running_loop().call_later(seconds, self._receiver.on_frame, peer, frame)

    def _hold(self, peer: PeerInfo, frame: Frame) -> None:
        self._count(Count.HELD)
        self._held.append((peer, frame))
        if len(self._held) == 1:
            asyncio.get_running_loop().call_later(LOOK_S, self._release)

    def _release(self) -> None:
        """Deliver what is not to be held any more, in order."""
        waiting, self._held = self._held, deque()
        for peer, frame in waiting:
            if is_marked(self._cells, Order.HOLD_FROM, peer.node):
                self._held.append((peer, frame))
            else:
                self._receiver.on_frame(peer, frame)
        if self._held:
            asyncio.get_running_loop().call_later(LOOK_S, self._release)

    def answers(
        self, answer: Callable[[RequestT], Awaitable[AnswerT]], caller: Callable[[RequestT], int]
    ) -> Callable[[RequestT], Awaitable[AnswerT]]:
        """Calls from a node that is not heard are not heard either; answers to one that does not hear are lost."""

        async def disturbed(request: RequestT) -> AnswerT:
            node = caller(request)
            await self._heard(node)
            response = await answer(request)
            await self._may_answer(node)
            return response

        return disturbed

    async def parts(
        self, node: int, parts: AsyncGenerator[peer_pb2.SnapshotPart, None]
    ) -> AsyncGenerator[peer_pb2.SnapshotPart, None]:
        """The same for a snapshot that `node` fetches; a cut stops it in its middle."""
        await self._heard(node)
        async with aclosing(parts):
            async for part in parts:
                await self._may_answer(node)
                yield part

    async def _heard(self, node: int) -> None:
        """Return when a call of a node has arrived: late, or never."""
        cells = self._cells
        if is_marked(cells, Order.DROP_FROM, node) or is_marked(cells, Order.HOLD_FROM, node):
            await self._for_ever()
        if is_marked(cells, Order.DELAY_FROM, node):
            await asyncio.sleep(2 * cells[Order.DELAY_MS] / 1000)

    async def _may_answer(self, node: int) -> None:
        """Return when an answer may go to a node, or never."""
        if is_marked(self._cells, Order.MUTE_TO, node):
            await self._for_ever()

    async def _for_ever(self) -> None:
        """Until the caller gives up, which cancels it."""
        self._count(Count.CALLS)
        await asyncio.Event().wait()

    def _count(self, count: Count) -> None:
        self._cells[count] += 1


def install(cells: SharedCounters, rng: random.Random) -> None:
    """Put the layer around the receiver of every peer listener that is made from now on."""
    original: Callable[..., None] = PeerServer.__init__
    fetch = PeerServer._fetch_snapshot
    layers: WeakKeyDictionary[PeerServer, FaultyReceiver] = WeakKeyDictionary()

    def around(
        server: PeerServer, address: str, identity: PeerInfo, cluster_id: str, receiver: Receiver,
        forward_handler: ForwardHandler, identify_handler: IdentifyHandler, *rest: Any, **options: Any,
    ) -> None:  # fmt: skip
        layer = layers[server] = FaultyReceiver(receiver, cells, rng)
        forward = layer.answers(forward_handler, lambda request: request.from_node)
        identify = layer.answers(identify_handler, lambda request: getattr(request, "from").node)  # a keyword in Python
        original(server, address, identity, cluster_id, layer, forward, identify, *rest, **options)

    async def around_fetch(
        server: PeerServer, request: peer_pb2.FetchSnapshotRequest, call: Any
    ) -> AsyncGenerator[peer_pb2.SnapshotPart, None]:
        # The handler of snapshots does not know who fetches: only the call itself knows.
        async with aclosing(layers[server].parts(request.from_node, fetch(server, request, call))) as parts:
            async for part in parts:
                yield part

    PeerServer.__init__ = around  # type: ignore[method-assign, assignment]
    PeerServer._fetch_snapshot = around_fetch  # type: ignore[method-assign, assignment]


# -- writes ------------------------------------------------------------------------------------------------------------


def group_of(write: Write, ops: Iterable[WriteOp], before: Iterable[ReplicaRow]) -> GroupId | None:
    """The first group for which `ops` hold such a write, or None. `before`: the replicas until then."""
    rows = {row.group: row for row in before}
    groups = {row.generation: row.group for row in rows.values()}
    for op in ops:
        match op:
            case PutReplica(row):
                if row.group in rows and _brings(write, rows[row.group], row):
                    return row.group
                rows[row.group] = row
            # Derived state of any other generation is that of a snapshot, which is not in use yet.
            case PutState(generation, StateKind.APPLIED) if write is Write.APPLIED_STATE and generation in groups:
                return groups[generation]
            case TruncateFrom(generation) if write is Write.LOG_TRUNCATION:
                return groups[generation]
    return None


def _brings(write: Write, old: ReplicaRow, new: ReplicaRow) -> bool:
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
    """At once: nothing is flushed, closed or said."""
    os.kill(os.getpid(), signal.SIGKILL)


class CrashInjector:
    """Goes around the writes and syncs of one store, on the one thread that makes them."""

    def __init__(self, cells: SharedCounters, die: Callable[[], None] = die) -> None:
        self._cells = cells
        self._die = die
        self._unsynced: GroupId | None = None
        """The sync that follows is the last thing to happen: it is that of this group's write."""

    def write(self, store: Store, ops: Sequence[WriteOp], write: Callable[[], None]) -> None:
        wanted = self._cells[Order.WRITE]
        group = group_of(Write(wanted), ops, store.replicas()) if wanted else None
        if group is None:
            write()
            return
        if self._is_due(Order.DIE_BEFORE_WRITE):
            self._end(group)
        write()
        if self._is_due(Order.DIE_BEFORE_SYNC):
            self._end(group)
        if self._is_due(Order.DIE_AFTER_SYNC):
            self._unsynced = group

    def sync(self, sync: Callable[[], None]) -> None:
        sync()
        if self._unsynced is not None:
            self._end(self._unsynced)

    def _is_due(self, order: Order) -> bool:
        """Count one more write towards it."""
        left = self._cells[order]
        if left > 0:
            self._cells[order] = left - 1
        return left == 1

    def _end(self, group: GroupId) -> None:
        self._cells[Count.DIED_GROUP] = group
        self._cells[Count.DIED] += 1
        self._die()


def install_writes(cells: SharedCounters) -> None:
    """Put the layer around the store that this process opens."""
    layer, write, sync = CrashInjector(cells), RocksStore.write, RocksStore.sync

    def around_write(store: RocksStore, ops: Sequence[WriteOp]) -> None:
        layer.write(store, ops, lambda: write(store, ops))

    def around_sync(store: RocksStore) -> None:
        layer.sync(lambda: sync(store))

    RocksStore.write = around_write  # type: ignore[method-assign, assignment]
    RocksStore.sync = around_sync  # type: ignore[method-assign, assignment]


def main() -> None:
    cells = SharedCounters(Path(os.environ[VARIABLE]), create=False)
    install(cells, random.Random())
    install_writes(cells)
    _, option, module, *arguments = sys.argv
    assert option == "-m", "started by raftmq.testing.chaos.frames only"
    sys.argv = [module, *arguments]
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
