"""Faults that duplicate, reorder, replay, delay or drop messages between nodes. A wrapper inside the receiving node
injects them (see ``node_faults``).

This is the only way to duplicate, reorder or replay messages. It also cuts and delays links if there is no
toxiproxy-server. The proof is the counters of the layer in the nodes.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from raftmq.common.ids import NodeId
from raftmq.testing.chaos.fault_schema import Cut, Disturb, Messages, Timed
from raftmq.testing.chaos.fault_targets import Capabilities
from raftmq.testing.chaos.faults import network
from raftmq.testing.chaos.faults.base import InNodeFault, format_nodes
from raftmq.testing.chaos.node_faults import FaultCounterCell, Order

PROOF_POLL_S = 0.02
NOT_BY_MESSAGES = "this fault needs Toxiproxy: {why_no_proxies}"


class _CountedMessageFault[PlanT: Timed](InNodeFault[PlanT]):
    _pairs: tuple[tuple[int, int], ...] = ()
    """The affected pairs of sender and receiver."""

    def _count(self, count: FaultCounterCell) -> dict[NodeId, int]:
        return {node: cells[count] for node, cells in self.run_context.frames.items()}

    def _count_increases(self, count: FaultCounterCell, before: dict[NodeId, int]) -> dict[str, int]:
        return {str(node): now - before[node] for node, now in self._count(count).items()}


class MessagesFault(_CountedMessageFault[Messages]):
    _KINDS = (
        ("duplicate", Order.DUPLICATE, FaultCounterCell.DUPLICATED),
        ("reorder", Order.REORDER, FaultCounterCell.REORDERED),
        ("replay", Order.REPLAY, FaultCounterCell.REPLAYED),
    )

    @property
    def title(self) -> str:
        wanted = [f"{name} {share} ‰" for name, _, _ in self._KINDS if (share := getattr(self.plan, name))]
        return f"messages: {', '.join(wanted)}"

    async def inject(self) -> None:
        self._before = {count: self._count(count) for _, _, count in self._KINDS}
        for name, order, _ in self._KINDS:
            for cells in self.run_context.frames.values():
                cells[order] = getattr(self.plan, name)

    async def heal(self) -> None:
        fired = bool(self.run_context.frames)
        for name, order, count in self._KINDS:
            for cells in self.run_context.frames.values():
                cells[order] = 0
            if getattr(self.plan, name):
                more = self.proof.evidence[count.name.lower()] = self._count_increases(count, self._before[count])
                fired = fired and sum(more.values()) > 0
        self.proof.fired = fired


class SilenceFault(_CountedMessageFault[Cut]):
    """Cuts links without proxies. The connections stay open, and incoming peer messages are dropped or buffered."""

    @classmethod
    def unavailable_reason(cls, plan: Cut, capabilities: Capabilities) -> str:
        is_link = plan.shape == "clients" or plan.manner == "refuse"
        return NOT_BY_MESSAGES.format(why_no_proxies=capabilities.why_no_proxies) if is_link else ""

    @property
    def title(self) -> str:
        return network.title(self.plan, self.where)

    async def inject(self) -> None:
        target, peers = network.choose_target_and_peers(self)
        self._counted = FaultCounterCell.HELD if self.plan.manner == "hold" else FaultCounterCell.DROPPED
        self._before = self._count(self._counted)
        self._pairs = tuple(network.silenced_links(self.plan, target, peers))
        # Keepalives pass this layer, so the nodes would neither relay around a partial cut nor notice a one-way cut.
        if self.plan.shape in ("isolate", "halves"):
            self.disruption = network.derive_disruption(self._pairs)
        self._set_links_cut(True)
        self.proof.evidence["not_heard"] = [f"{speaker} by {listener}" for speaker, listener in self._pairs]

    async def heal(self) -> None:
        self._set_links_cut(False)
        self._update_proof()

    async def wait_for_proof(self, timeout_s: float) -> None:
        """Wait until each side has missed a message, which on an idle cluster takes until the next heartbeat."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not self.proof.fired:
                    await asyncio.sleep(PROOF_POLL_S)
                    self._update_proof()

    def _update_proof(self) -> None:
        more = self._count_increases(self._counted, self._before)
        counts = {str(node): more[str(node)] for node in sorted({listener for _, listener in self._pairs})}
        self.proof.evidence[self._counted.name.lower()] = counts
        self.proof.fired = bool(counts) and min(counts.values()) > 0

    def _set_links_cut(self, marked: bool) -> None:
        order = Order.HOLD_FROM if self.plan.manner == "hold" else Order.DROP_FROM
        for speaker, listener in self._pairs:
            self.run_context.frames[NodeId(listener)].mark(order, [speaker], marked)
            self.run_context.frames[NodeId(speaker)].mark(Order.MUTE_TO, [listener], marked)


class MessageDelayFault(_CountedMessageFault[Disturb]):
    """Adds latency without proxies."""

    @classmethod
    def unavailable_reason(cls, plan: Disturb, capabilities: Capabilities) -> str:
        is_link = plan.toxic != "latency" or plan.links == "clients"
        return NOT_BY_MESSAGES.format(why_no_proxies=capabilities.why_no_proxies) if is_link else ""

    @property
    def title(self) -> str:
        slow = sorted({node for pair in self._pairs for node in pair})
        return (
            f"delay messages by {self.plan.attributes.get('latency', 0)} ms on {format_nodes(slow) or self.plan.links}"
        )

    async def inject(self) -> None:
        (target,) = self.choose()
        self._before = self._count(FaultCounterCell.DELAYED)
        self._pairs = tuple(network.disturbed_links(self.plan, target, self.run_context.nodes))
        for speaker, listener in self._pairs:
            cells = self.run_context.frames[NodeId(listener)]
            cells[Order.DELAY_MS] = self.plan.attributes.get("latency", 0)
            cells.mark(Order.DELAY_FROM, [speaker], True)

    async def heal(self) -> None:
        for speaker, listener in self._pairs:
            self.run_context.frames[NodeId(listener)].mark(Order.DELAY_FROM, [speaker], False)
        more = self.proof.evidence["delayed"] = self._count_increases(FaultCounterCell.DELAYED, self._before)
        self.proof.fired = sum(more.values()) > 0
