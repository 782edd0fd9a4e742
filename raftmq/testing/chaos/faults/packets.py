"""The fault that drops real packets (see ``packet_filter``). Its proof is the kernel's count of them."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import closing
from itertools import pairwise, permutations

from raftmq.testing.chaos import packet_filter
from raftmq.testing.chaos.fault_schema import Cut, Packets
from raftmq.testing.chaos.fault_targets import Capabilities
from raftmq.testing.chaos.faults import network, proxy_probe
from raftmq.testing.chaos.faults.base import Fault
from raftmq.testing.chaos.faults.network import DOWN, UP, Direction
from raftmq.testing.chaos.packet_filter import Flow
from raftmq.testing.chaos.topology import link
from raftmq.testing.chaos.wait_limits import Disruption
from raftmq.testing.cluster_launcher import HOST
from raftmq.testing.history.connected_nodes import Link

_MANNERS = {
    "black-hole": "drop all packets",
    "refuse": "refuse connections",
    "loss": "lose {percent:g} % of packets",
    "mtu": "drop packets over {plan.mtu_bytes} bytes",
    "forget": "forget connections after {plan.idle_ms} ms",
}
PROBE_MARGIN_S = 0.5


def select_directions(plan: Packets, target: int, peers: Sequence[int]) -> list[Direction]:
    """Return the links, each with a direction, whose packets the fault affects."""
    dials: list[Link]
    match plan.shape:
        case "all-links":
            dials = list(permutations([target, *peers], 2))
        case "one-way":
            dials = [(peers[0], target)]
        case "no-way-in":
            dials = [(peer, target) for peer in peers]
        case "no-way-out":
            dials = [(target, peer) for peer in peers]
        case "cycle":
            dials = list(pairwise([target, *peers, target]))
        case shape:
            return network.blocked_proxy_directions(Cut(fault="cut", shape=shape, at=0), target, peers)
    return [(link(*dial), stream) for dial in dials for stream in (UP, DOWN)]


class PacketsFault(Fault[Packets]):
    injected_by = "nftables"
    is_punctual = True
    _table = ""

    @classmethod
    def unavailable_reason(cls, plan: Packets, capabilities: Capabilities) -> str:
        return capabilities.why_no_packets

    @property
    def title(self) -> str:
        manner = _MANNERS[self.plan.manner].format(plan=self.plan, percent=100 * self.plan.loss)
        return f"{manner} ({self.plan.shape}, {self.where})"

    async def inject(self) -> None:
        directions = select_directions(self.plan, *network.choose_target_and_peers(self))
        flows = self._find_flows(directions)
        self._table = await asyncio.to_thread(packet_filter.install, self.plan, flows)
        self.confirm_role()
        self.proof.evidence["links"] = [f"{name} {stream}" for name, stream in directions]
        if self.plan.manner == "forget":
            await self._probe_after_idling(flows[0][0])
        elif self.plan.manner != "loss" and self.plan.shape != "clients":
            names = {name for name, _ in directions}
            links: list[Link] = [dial for dial in permutations(self.run_context.nodes, 2) if link(*dial) in names]
            self.disruption = Disruption(nodes=[], links=links)

    async def heal(self) -> None:
        if not self._table:
            return
        try:
            packets = await asyncio.to_thread(packet_filter.count_packets, self._table)
        finally:
            await asyncio.to_thread(packet_filter.remove, self._table)
        self.proof.evidence["packets"] = packets
        self.proof.fired = packets["dropped"] > 0

    def _find_flows(self, directions: Sequence[Direction]) -> list[Flow]:
        topology = self.run_context.topology
        if self.plan.shape == "clients":
            ports = topology.dialed_ports(self.targets[0]).values()
            return [(port, stream) for port in ports if port for stream in (UP, DOWN)]
        return [(topology.routes[name][0], stream) for name, stream in directions]

    async def _probe_after_idling(self, port: int) -> None:
        """Give the firewall a connection to forget, because those with keepalives rightly lose no packet."""
        _, writer = await asyncio.open_connection(HOST, port)
        with closing(writer):
            await asyncio.sleep(self.plan.idle_ms / 1000 + PROBE_MARGIN_S)
            writer.write(proxy_probe.HELLO)
