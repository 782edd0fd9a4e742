"""Faults that cut or degrade network links through toxiproxy-server, and pure functions that translate them into
Toxiproxy's fault rules (toxics).

Node 1 dials node 2 through the proxy ``1-2``, where *upstream* is what node 1 sends and *downstream* is the response.
The proof is that a probe through one of the links succeeds before the fault and is affected during it. On a link that
holds data, the response must arrive after the link is healed.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Iterable, Sequence
from dataclasses import asdict
from itertools import combinations, permutations, product

from raftmq.common.ids import NodeId
from raftmq.testing.chaos.fault_schema import Cut, Disturb, Packets
from raftmq.testing.chaos.fault_targets import RunContext
from raftmq.testing.chaos.faults import proxy_probe
from raftmq.testing.chaos.faults.base import Fault, NotAsPlanned, ProxyFault
from raftmq.testing.chaos.proxies import HOLD, Proxies, Stream, Toxic
from raftmq.testing.chaos.topology import PROTOCOLS, link
from raftmq.testing.chaos.wait_limits import Disruption

UP: Stream = "upstream"
DOWN: Stream = "downstream"
Direction = tuple[str, Stream]


_TITLES = {
    "isolate": "isolate",
    "deaf": "block traffic to",
    "mute": "block traffic from",
    "one-link": "cut one link of",
    "clients": "cut clients from",
    "halves": "isolate a minority that includes",
    "bridge": "partition with one bridge node, which is not",
    "ring": "ring partition around",
}
_MANNERS = {"black-hole": "", "hold": " (held)", "refuse": " (refused)"}
_UNITS = {"rate": " kB/s", "average_size": " bytes", "size_variation": " bytes", "bytes": ""}
"""The other attributes of toxics are times."""


def title(plan: Cut, where: str) -> str:
    """Return a short description of a cut. `where` names the affected nodes."""
    return f"{_TITLES[plan.shape]} {where}{_MANNERS[plan.manner]}"


def disturbance(plan: Disturb, where: str) -> str:
    """Return a short description of a degraded link."""
    links = {"peers": "between nodes", "clients": "of clients", "target": f"of {where}"}[plan.links]
    time_unit = " µs" if plan.toxic == "slicer" else " ms"
    attributes = ", ".join(f"{name} {value}{_UNITS.get(name, time_unit)}" for name, value in plan.attributes.items())
    return f"{plan.toxic} on links {links} ({attributes})"


def silenced_links(plan: Cut, target: int, peers: Sequence[int]) -> list[tuple[int, int]]:
    """Return the pairs (sender, receiver) between which nothing arrives while `target` is cut off."""
    if plan.shape == "clients":
        return []
    if plan.shape == "mute":
        return [(target, peer) for peer in peers]
    if plan.shape == "deaf":
        return [(peer, target) for peer in peers]
    apart = _separated_pairs(plan.shape, [target, *peers])
    return apart + [(b, a) for a, b in apart]


def derive_disruption(silent: Sequence[tuple[int, int]]) -> Disruption | None:
    """Return the links that these silences break. A connection needs both directions, whichever node has opened it."""
    links = sorted({*silent, *((listener, speaker) for speaker, listener in silent)})
    return Disruption(nodes=[], links=links) if links else None


def _separated_pairs(shape: str, nodes: Sequence[int]) -> list[tuple[int, int]]:
    """Return the pairs of nodes that a network partition of this `shape` separates. ``nodes[0]`` is the target."""
    count = len(nodes)
    if shape == "isolate":
        return [(nodes[0], other) for other in nodes[1:]]
    if shape == "one-link":
        return [(nodes[0], nodes[1])]
    if shape == "ring":
        return [(nodes[i], nodes[j]) for i, j in combinations(range(count), 2) if j - i not in (1, count - 1)]
    if shape == "bridge":
        sides = [node for node in nodes if node != nodes[1]]
        return list(product(sides[: len(sides) // 2], sides[len(sides) // 2 :]))
    assert shape == "halves"
    minority = (count - 1) // 2
    return list(product(nodes[:minority], nodes[minority:]))


def blocked_proxy_directions(plan: Cut, target: int, peers: Sequence[int]) -> list[Direction]:
    """Return the proxies, each with a direction, that must carry no data while `target` is cut off."""
    if plan.shape == "clients":
        return [(link("clients", target), UP), (link("clients", target), DOWN)]
    return [
        way
        for speaker, listener in silenced_links(plan, target, peers)
        for way in ((link(speaker, listener), UP), (link(listener, speaker), DOWN))
    ]


def cut_toxics(plan: Cut, target: int, peers: Sequence[int]) -> list[Toxic]:
    """Return the Toxiproxy toxics that cut the links by discarding or buffering data, while connections stay open."""
    ways = blocked_proxy_directions(plan, target, peers)
    return (
        black_hole_toxics(ways) if plan.manner == "black-hole" else [Toxic(proxy, HOLD, way, {}) for proxy, way in ways]
    )


def black_hole_toxics(ways: Iterable[Direction]) -> list[Toxic]:
    """Return toxics that discard data. A `timeout` toxic of 0 drops everything and never closes the connection."""
    return [Toxic(proxy, "timeout", stream, {"timeout": 0}) for proxy, stream in ways]


def disturbed_links(plan: Disturb, target: int, nodes: Sequence[int]) -> list[tuple[int, int]]:
    """Return the directed links between nodes, as (source, destination), that a ``disturb`` fault degrades."""
    return [(i, j) for i, j in permutations(nodes, 2) if plan.links == "peers" or target in (i, j)]


def disturbance_toxics(plan: Disturb, target: int, nodes: Sequence[int]) -> list[Toxic]:
    """Return the toxics for both directions of the affected links."""
    if plan.links == "clients":
        names = [link("clients", node) for node in nodes]
    else:
        names = [link(*pair) for pair in disturbed_links(plan, target, nodes)]
    return [Toxic(name, plan.toxic, stream, plan.attributes) for name in names for stream in (UP, DOWN)]


# -- faults ------------------------------------------------------------------------------------------------------------


LOOK_SECONDS = 1.5
FIND_SECONDS = 6.0
"""The links of a fault share this time to respond before it, and each has at least `LOOK_SECONDS`."""
SLOWER_MS = 50
"""A bandwidth limit delays the first bytes by more than this, which a busy machine rarely does."""
AFTER_HEAL_SECONDS = 60.0
"""The timeout of a held probe after healing. The server may take long to release the data of other connections."""
SLICED_READS = 16
"""More reads than this prove a slicer toxic. A busy machine merges many small slices into one read."""
PINGS = 2_000
"""The pings add up to 34 kB, which is enough to trigger any limit_data or slicer toxic."""


_owners = itertools.count(1)


def with_new_owner(toxics: Iterable[Toxic]) -> tuple[Toxic, ...]:
    owner = next(_owners)
    return tuple(toxic._replace(owner=owner) for toxic in toxics)


def _extend_to_all_protocols(run_context: RunContext, toxics: Iterable[Toxic]) -> list[Toxic]:
    """Return `toxics`, and copy those on gRPC client links to the same node's Kafka, AMQP and SQS proxies."""
    return [
        toxic._replace(proxy=name)
        for toxic in toxics
        for name in run_context.topology.with_all_protocol_proxies([toxic.proxy])
    ]


def require_proxies(run_context: RunContext) -> Proxies:
    if run_context.proxies is None:
        raise NotAsPlanned("this fault needs Toxiproxy, but the run has no proxies")
    return run_context.proxies


async def probe_until_answered(
    run_context: RunContext, names: Iterable[str], *, pings: int
) -> tuple[int, proxy_probe.ProbeObservation]:
    """Probe the named proxies until a node responds through one. Return the port and the result of the last probe."""
    port = 0
    seen = proxy_probe.ProbeObservation()
    grpc_links = [name for name in dict.fromkeys(names) if name.partition("-")[0] not in PROTOCOLS]
    for name in grpc_links:
        port = require_proxies(run_context).listen[name]
        seconds = max(LOOK_SECONDS, FIND_SECONDS / len(grpc_links))
        seen = await proxy_probe.probe_port(port, seconds, pings=pings, tls=run_context.topology.tls)
        if seen.answered_ms is not None:
            break
    return port, seen


def required_silence_s(before: proxy_probe.ProbeObservation) -> float:
    """Return how long a link must be silent to prove a fault, rather than the slowness that it showed `before`."""
    return max(LOOK_SECONDS, 2 * (before.done_ms or before.answered_ms or 0) / 1000)


def choose_target_and_peers(fault: Fault[Cut] | Fault[Packets]) -> tuple[NodeId, list[NodeId]]:
    """Choose the node to disconnect, and return it together with the other nodes in random order."""
    (target,) = fault.targets = fault.choose()
    peers = [node for node in fault.run_context.nodes if node != target]
    fault.run_context.rng.shuffle(peers)
    return target, peers


class CutFault(ProxyFault[Cut]):
    _toxics: tuple[Toxic, ...] = ()
    _disabled: tuple[str, ...] = ()
    _held: asyncio.Task[proxy_probe.ProbeObservation] | None = None

    @property
    def title(self) -> str:
        return title(self.plan, self.where)

    async def inject(self) -> None:
        proxies = require_proxies(self.run_context)
        tls = self.run_context.topology.tls
        self.is_punctual = self.plan.manner != "hold"  # releasing held data takes seconds for each dead connection
        target, peers = choose_target_and_peers(self)
        self.disruption = derive_disruption(silenced_links(self.plan, target, peers))
        ways = [
            (proxy, stream)
            for name, stream in blocked_proxy_directions(self.plan, target, peers)
            for proxy in self.run_context.topology.with_all_protocol_proxies([name])
        ]
        self.proof.evidence["links"] = [f"{proxy} {stream}" for proxy, stream in ways]
        port, before = await probe_until_answered(self.run_context, [proxy for proxy, _ in ways], pings=1)
        if self.plan.manner == "refuse":
            self._disabled = tuple(sorted({proxy for proxy, _ in ways}))
            await proxies.enable(self._disabled, False)
        else:
            self._toxics = with_new_owner(
                _extend_to_all_protocols(self.run_context, cut_toxics(self.plan, target, peers))
            )
            await proxies.add(self._toxics)
        self.confirm_role()
        during = await proxy_probe.probe_port(port, required_silence_s(before), tls=tls)
        met = during.ended == "refused" if self._disabled else during.connected and during.answered_ms is None
        if self.plan.manner == "hold":
            self._held = asyncio.create_task(
                proxy_probe.probe_port(port, self.plan.lasts + AFTER_HEAL_SECONDS, tls=tls)
            )
        self.proof.evidence |= {"before": asdict(before), "during": asdict(during)}
        self.proof.fired = before.answered_ms is not None and met

    async def heal(self) -> None:
        if self.run_context.proxies is None:
            return
        await self.run_context.proxies.remove(self._toxics)
        await self.run_context.proxies.enable(self._disabled, True)
        if self._held is not None:
            later = await self._held
            self.proof.evidence["delivered"] = asdict(later)
            self.proof.fired = self.proof.fired and later.answered_ms is not None


class DegradeLinkFault(ProxyFault[Disturb]):
    _toxics: tuple[Toxic, ...] = ()

    @property
    def title(self) -> str:
        return disturbance(self.plan, self.where)

    async def inject(self) -> None:
        proxies = require_proxies(self.run_context)
        tls = self.run_context.topology.tls
        (target,) = self.targets = self.choose()
        self._toxics = with_new_owner(
            _extend_to_all_protocols(self.run_context, disturbance_toxics(self.plan, target, self.run_context.nodes))
        )
        if self.plan.toxic == "slow_close":
            await self._probe_slow_close(proxies)
            return
        pings = 1 if self.plan.toxic == "latency" else PINGS
        port, before = await probe_until_answered(
            self.run_context, [toxic.proxy for toxic in self._toxics], pings=pings
        )
        if before.done_ms and self.plan.toxic in ("latency", "bandwidth"):  # one slow probe must not hide the effect
            again = await proxy_probe.probe_port(port, before.done_ms / 1000, pings=pings, tls=tls)
            before = again if again.pongs == pings else before
        await proxies.add(self._toxics)
        self.confirm_role()
        during = await proxy_probe.probe_port(port, required_silence_s(before), pings=pings, tls=tls)
        present = await proxies.active_toxics(self._toxics[0].proxy)
        self.proof.evidence |= {"before": asdict(before), "during": asdict(during), "server": present}
        self.proof.fired = bool(present) and before.answered_ms is not None and self._shows_effect(before, during)

    async def _probe_slow_close(self, proxies: Proxies) -> None:
        """Probe a toxic that only delays closing: close a connection, and measure when the other side closes it."""
        tls = self.run_context.topology.tls
        port, seen = await probe_until_answered(self.run_context, [toxic.proxy for toxic in self._toxics], pings=1)
        before = await proxy_probe.measure_close_delay_ms(port, required_silence_s(seen), tls=tls)
        await proxies.add(self._toxics)
        self.confirm_role()
        delay_ms = self.plan.attributes.get("delay", 0)
        during = await proxy_probe.measure_close_delay_ms(port, required_silence_s(seen) + delay_ms / 1000, tls=tls)
        self.proof.evidence |= {"closed_before_ms": before, "closed_during_ms": during}
        self.proof.fired = before is not None and before < delay_ms <= (delay_ms if during is None else during)

    def _shows_effect(self, before: proxy_probe.ProbeObservation, during: proxy_probe.ProbeObservation) -> bool:
        """Return whether a probe of the link shows the effect that this type of toxic should have.

        A delay that should be smaller than the probe's earlier time cannot be told from noise, so it never counts.
        """
        attributes = self.plan.attributes
        match self.plan.toxic:
            case "latency":
                # The latency applies once in each direction, less the jitter. A probe that timed out also counts as
                # late.
                if 2 * attributes["latency"] <= (before.answered_ms or 0):
                    return False
                least = 2 * max(0, attributes.get("latency", 0) - attributes.get("jitter", 0))
                return during.answered_ms is None or during.answered_ms >= max(least, before.answered_ms or 0)
            case "reset_peer":
                return during.ended in ("reset", "closed") and during.pongs < before.pongs
            case "limit_data":
                return during.ended != "" and during.bytes <= attributes.get("bytes", 0)
            case "slicer":
                # The number of reads also varies by chance, so it must come near the number of slices.
                slices = during.bytes / max(1, attributes.get("average_size", 1))
                no_longer_finishes = before.done_ms is not None and during.done_ms is None
                return no_longer_finishes or during.reads > max(before.reads, min(slices / 4, SLICED_READS))
            case "bandwidth":
                # A busy machine also delays a probe, so the delay must come near the time that the rate implies.
                # gRPC's server answers only the pings of its first read, and then closes the connection as abusive.
                size = during.bytes if during.ended else before.bytes
                transfer_ms = size / max(1, attributes.get("rate", 1))  # kB/s equals bytes per millisecond
                if before.done_ms is None or transfer_ms <= before.done_ms:
                    return False
                return during.done_ms is None or during.done_ms > max(before.done_ms + SLOWER_MS, transfer_ms / 2)
            case other:
                raise NotAsPlanned(f"the effect of the toxic '{other}' cannot be measured")

    async def heal(self) -> None:
        if self.run_context.proxies is not None:
            await self.run_context.proxies.remove(self._toxics)
