"""Chooses the one path on which all connections to a peer are opened: directly, or through other nodes.

    direct ── it fails or stalls ──> does an offered path work? ── yes ──> does the direct one? ── no ──> relayed
      ^                                      │ no                               │ yes                       │
      └──────────────────────────────────────┴──────────────────────────────────┴──── once it is steady ────┘

The direct path counts as working only if it is at most ``HEAD_START_S`` slower than the other one. So a link that loses
many packets is left like a dead one.

A path is left only for one on which the peer has just answered. A peer that is dead, frozen or slow is so on every
path, and is therefore not relayed. Nothing here runs while all links work.

Safety does not depend on the choice. To the layers above, a new path is a connection that broke and was opened again.
The simulator runs this module on its own network.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from random import Random
from typing import Protocol

import structlog

from raftmq.common.ids import NodeId
from raftmq.node.background_tasks import BackgroundTasks
from raftmq.node.transport.route_table import DIRECT, Offer, Path, RouteTable

HEAD_START_S = 0.25
"""How long one path is checked before the next one is checked beside it."""
DETOUR_WAIT_S = 1.0
OFFER_DELAY_S = 0.05
"""The changes within this time are announced in one offer."""
RECHECK_S = 1.0
"""The pause between two checks of the direct path to a relayed peer, and between two searches for a stalled one."""
CHECKS_MIN = 5
"""The direct path is used again once it has passed this many checks in a row, and twice as many after each relapse."""
DOUBLINGS_MAX = 6
RELAPSE_S = 60.0
"""An outage is a relapse if the direct path has worked for less than this since the previous one."""
OUTAGES_TOLERATED = 2
"""After more outages in a row, the direct path is left even if it passes a check, as a link that flaps often does."""

_log = structlog.get_logger(__name__)


class RoutedTransport(Protocol):
    """The transport for which paths are chosen."""

    @property
    def slack(self) -> Callable[[NodeId], float]:
        """Returns the factor by which to lengthen timeouts for a node."""

    async def check_path(self, node: NodeId, path: Path) -> bool:
        """Return, within a bounded time, whether `node` answers on a new connection along `path`."""

    def on_path_changed(self, node: NodeId) -> None:
        """Move the connections to `node` to its new path."""

    def announce_relay_offer(self, offer: Offer) -> None:
        """Send this node's offer to the peers that are connected to it, and to those that connect later."""


@dataclass(slots=True)
class _PeerPathState:
    node: NodeId
    path: Path = DIRECT
    is_connected: bool = False
    has_failed: bool = False
    """Whether a connection has failed since the Raft stream was last accepted."""
    has_timed_out: bool = False
    """Whether an established connection went silent, and no search has judged that yet."""
    outages: int = 0
    """How often in a row the direct path has failed while another one worked."""
    direct_since: float = 0.0
    ignores_stalls_until: float = 0.0
    search: asyncio.Task[None] | None = None
    recheck: asyncio.Task[None] | None = None

    def cancel_tasks(self) -> None:
        for task in (self.search, self.recheck):
            if task is not None:
                task.cancel()


class PathFinder:
    """Keeps a path for each peer. Events about other nodes, or about a path that is no longer in use, are ignored."""

    def __init__(self, me: NodeId, user: RoutedTransport, rng: Random) -> None:
        self._node_id = me
        self._transport = user
        self._rng = rng
        self._routes = RouteTable(me)
        self._peers: dict[NodeId, _PeerPathState] = {}
        self._tasks = BackgroundTasks("paths to peers")
        self._own_relay_offer: Offer = {}
        self._is_offer_due = False

    def add_peer(self, node: NodeId) -> None:
        self._peers[node] = _PeerPathState(node)
        self._schedule_offer_update()

    def remove_peer(self, node: NodeId) -> None:
        self.on_stream_down(node)
        self._peers.pop(node).cancel_tasks()

    def path_to(self, node: NodeId) -> Path:
        peer = self._peers.get(node)
        return DIRECT if peer is None else peer.path

    async def has_detour(self, node: NodeId) -> bool:
        """Return whether `node` answers through other nodes within ``DETOUR_WAIT_S``."""
        try:
            async with asyncio.timeout(DETOUR_WAIT_S * self._transport.slack(node)):
                return await self._race_paths(node, lambda: self._routes.list_detours(node)) is not None
        except TimeoutError:
            return False

    async def close(self) -> None:
        await self._tasks.close()

    # -- events ------------------------------------------------------------------------------------------------------

    def on_stream_up(self, node: NodeId) -> None:
        """Note that `node` has accepted a Raft stream on its current path."""
        if (peer := self._peers.get(node)) is not None:
            peer.is_connected = True
            peer.has_failed = False
            self.on_offer(node, {})

    def on_stream_down(self, node: NodeId) -> None:
        if (peer := self._peers.get(node)) is not None:
            peer.is_connected = False
            self._routes.remove_neighbour(node)
            self._schedule_offer_update()

    def on_offer(self, node: NodeId, offer: Offer) -> None:
        sender = self._peers.get(node)
        if sender is None or not sender.is_connected or sender.path != DIRECT:
            return
        self._routes.set_neighbour(node, offer)
        self._schedule_offer_update()
        if offer.get(self._node_id, DIRECT) != DIRECT:
            self._start_search(sender)  # Its link to this node has failed, and a wrong MTU would hit ours next.
        for peer in self._peers.values():
            if peer.has_failed and not peer.is_connected:
                self._start_search(peer)

    def on_failure(self, node: NodeId, path: Path, *, has_timed_out: bool = False) -> None:
        """Note that a connection along `path` could not be opened, or that an established one `has_timed_out`."""
        if (peer := self._peers.get(node)) is not None and path == peer.path:
            peer.has_failed = True
            peer.has_timed_out |= has_timed_out
            self._start_search(peer)

    def on_stall(self, node: NodeId) -> None:
        """Note that an answer of `node` is overdue. On a lossy link, that happens long before a connection fails."""
        peer = self._peers.get(node)
        now = asyncio.get_running_loop().time()
        if peer is not None and peer.is_connected and peer.path == DIRECT and now >= peer.ignores_stalls_until:
            peer.ignores_stalls_until = now + RECHECK_S * self._transport.slack(node)
            self._start_search(peer)

    # -- offers ------------------------------------------------------------------------------------------------------

    def _schedule_offer_update(self) -> None:
        if not self._is_offer_due:
            self._is_offer_due = True
            self._tasks.spawn(self._update_relay_offer())

    async def _update_relay_offer(self) -> None:
        await asyncio.sleep(OFFER_DELAY_S)
        self._is_offer_due = False
        if (offer := self._routes.make_offer(self._peers)) != self._own_relay_offer:
            self._own_relay_offer = offer
            self._transport.announce_relay_offer(offer)

    # -- leaving a path ----------------------------------------------------------------------------------------------

    def _start_search(self, peer: _PeerPathState) -> None:
        if peer.path == DIRECT and not self._routes.list_detours(peer.node):
            self._on_no_path(peer)
        elif peer.search is None or peer.search.done():
            peer.search = self._tasks.spawn(self._search_for_path(peer))

    def _on_no_path(self, peer: _PeerPathState) -> None:
        """Handle a peer that no other path reaches, so that its failure says nothing against the direct one."""
        peer.has_timed_out = False
        if not peer.is_connected:
            peer.outages = 0
            self._switch_path(peer, DIRECT)

    async def _search_for_path(self, peer: _PeerPathState) -> None:
        loop = asyncio.get_running_loop()
        began = loop.time()
        detour = await self._race_paths(peer.node, lambda: self._rank_detours(peer))
        if loop.time() - began > HEAD_START_S:
            peer.has_timed_out = False  # It was slow on other paths too, so the timeout may be its own fault.
        winner = (
            detour
            if detour is None or detour == DIRECT
            else await self._race_paths(peer.node, lambda: (DIRECT, detour))
        )
        if detour is None or winner is None:
            self._on_no_path(peer)
            return
        if peer.path == DIRECT:
            if winner == DIRECT and not peer.has_timed_out:
                return  # The peer was not listening yet, for example.
            self._count_outage(peer)
        peer.has_timed_out = False
        self._switch_path(peer, detour if peer.outages > OUTAGES_TOLERATED else winner)

    def _count_outage(self, peer: _PeerPathState) -> None:
        now = asyncio.get_running_loop().time()
        is_relapse = now - peer.direct_since < RELAPSE_S
        peer.outages = peer.outages + 1 if is_relapse else 1
        peer.direct_since = now

    def _rank_detours(self, peer: _PeerPathState) -> list[Path]:
        """Prefer short paths, and then the current one. Chance spreads the load over equal relays. If relays have
        failed, the direct path is the last resort, steady or not."""
        detours = self._routes.list_detours(peer.node)
        detours.sort(key=lambda path: (len(path), path != peer.path, self._rng.random()))
        return detours if peer.path == DIRECT else [*detours, DIRECT]

    async def _race_paths(self, node: NodeId, list_paths: Callable[[], Sequence[Path]]) -> Path | None:
        """Return the first path that passes its check, or None if all fail.

        The paths are listed again for each check, because the offers change most just after a failure.
        """
        results: asyncio.Queue[Path | None] = asyncio.Queue()
        checks: dict[Path, asyncio.Task[None]] = {}
        failures = 0

        async def check(path: Path) -> None:
            results.put_nowait(path if await self._transport.check_path(node, path) else None)

        try:
            while True:
                if untried := [path for path in list_paths() if path not in checks]:
                    checks[untried[0]] = self._tasks.spawn(check(untried[0]))
                elif failures == len(checks):
                    return None
                with suppress(TimeoutError):
                    async with asyncio.timeout(HEAD_START_S * self._transport.slack(node)):
                        if (winner := await results.get()) is not None:
                            return winner
                    failures += 1
        finally:
            for task in checks.values():
                task.cancel()

    def _switch_path(self, peer: _PeerPathState, path: Path) -> None:
        if path == peer.path:
            return
        peer.cancel_tasks()  # This may include the caller, which has nothing left to do.
        peer.path = path
        peer.has_failed = False
        peer.has_timed_out = False
        if path == DIRECT:
            peer.direct_since = asyncio.get_running_loop().time()
            _log.info("connections to a peer are dialled directly again", peer=peer.node)
        else:
            peer.recheck = self._tasks.spawn(self._restore_direct_when_stable(peer))
            _log.warning("connections to a peer are relayed", peer=peer.node, relays=list(path))
        self.on_stream_down(peer.node)
        self._transport.on_path_changed(peer.node)

    async def _restore_direct_when_stable(self, peer: _PeerPathState) -> None:
        needed = CHECKS_MIN * 2 ** min(peer.outages - 1, DOUBLINGS_MAX)
        passed = 0
        while passed < needed:
            await asyncio.sleep(RECHECK_S)
            passed = passed + 1 if await self._is_direct_path_good(peer) else 0
        self._switch_path(peer, DIRECT)

    async def _is_direct_path_good(self, peer: _PeerPathState) -> bool:
        """Return whether the direct path would win a race. The relays are checked only if it is slow."""
        loop = asyncio.get_running_loop()
        head_start_ends = loop.time() + HEAD_START_S * self._transport.slack(peer.node)
        if not await self._transport.check_path(peer.node, DIRECT):
            return False
        if (late_s := loop.time() - head_start_ends) > 0:
            with suppress(TimeoutError):
                async with asyncio.timeout(late_s):
                    return not await self._transport.check_path(peer.node, peer.path)
        return True
