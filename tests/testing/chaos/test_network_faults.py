"""Tests which toxics make up each network fault, and the probe that proves their effect."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftmq.testing.chaos.experiment import ClusterPlan
from raftmq.testing.chaos.fault_schema import Cut, Disturb
from raftmq.testing.chaos.faults import network, proxy_probe
from raftmq.testing.chaos.proxies import (
    BINARY_VARIABLE,
    HOLD,
    find_toxiproxy_binary,
    parse_toxiproxy_version,
    why_missing,
)
from raftmq.testing.chaos.topology import build
from raftmq.testing.cluster_launcher import free_ports


def cut(shape: str, manner: str = "black-hole") -> Cut:
    return Cut.model_validate({"fault": "cut", "shape": shape, "manner": manner, "at": 1})


def test_network_partition_isolating_a_node_blocks_all_peer_traffic_to_and_from_it() -> None:
    ways = network.blocked_proxy_directions(cut("isolate"), 1, [2, 3])
    assert sorted(ways) == sorted((p, s) for p in ("1-2", "2-1", "1-3", "3-1") for s in (network.UP, network.DOWN))


def test_one_way_network_partitions_block_only_outgoing_or_only_incoming_traffic() -> None:
    mute = network.blocked_proxy_directions(cut("mute"), 1, [2, 3])
    deaf = network.blocked_proxy_directions(cut("deaf"), 1, [2, 3])
    assert not set(mute) & set(deaf)
    assert sorted(mute + deaf) == sorted(network.blocked_proxy_directions(cut("isolate"), 1, [2, 3]))
    # What 1 says goes upstream when it dials, and downstream when it is dialled.
    assert ("1-2", network.UP) in mute
    assert ("2-1", network.DOWN) in mute


def test_single_link_network_partition_affects_only_one_pair_of_nodes() -> None:
    assert {proxy for proxy, _ in network.blocked_proxy_directions(cut("one-link"), 1, [3, 2])} == {"1-3", "3-1"}


def disconnected_pairs(shape: str, nodes: int) -> set[frozenset[int]]:
    """Return the pairs of nodes that are cut off from each other when the target is node 1."""
    pairs = network.silenced_links(cut(shape), 1, range(2, nodes + 1))
    assert {(b, a) for a, b in pairs} == set(pairs)
    return {frozenset(pair) for pair in pairs}


def test_bridge_network_partition_leaves_two_halves_connected_only_through_one_node() -> None:
    assert disconnected_pairs("bridge", 5) == {frozenset(pair) for pair in ((1, 4), (1, 5), (3, 4), (3, 5))}


def test_ring_network_partition_leaves_each_node_connected_to_two_neighbours() -> None:
    apart = disconnected_pairs("ring", 5)
    for node in range(1, 6):
        heard = {other for other in range(1, 6) if other != node and frozenset((node, other)) not in apart}
        assert len(heard) == 2
    assert len(apart) == 5


def test_network_partition_into_two_halves_puts_the_target_node_in_the_minority() -> None:
    assert disconnected_pairs("halves", 5) == {frozenset((a, b)) for a in (1, 2) for b in (3, 4, 5)}
    assert disconnected_pairs("halves", 3) == disconnected_pairs("isolate", 3)


def test_network_partition_between_a_node_and_its_clients_leaves_peer_links_intact() -> None:
    assert {proxy for proxy, _ in network.blocked_proxy_directions(cut("clients"), 2, [1, 3])} == {"clients-2"}


def test_network_partitions_that_drop_or_buffer_traffic_use_different_toxiproxy_toxics() -> None:
    assert {(t.type, *t.attributes.items()) for t in network.cut_toxics(cut("isolate"), 1, [2])} == {
        ("timeout", ("timeout", 0))
    }
    assert {t.type for t in network.cut_toxics(cut("isolate", "hold"), 1, [2])} == {HOLD}


@pytest.mark.parametrize(("where", "proxies"), [("peers", 6), ("target", 4), ("clients", 3)])
def test_network_degradation_fault_adds_toxiproxy_toxics_in_both_directions_of_each_link(
    where: str, proxies: int
) -> None:
    plan = Disturb.model_validate({"fault": "disturb", "toxic": "slicer", "links": where, "at": 1})
    toxics = network.disturbance_toxics(plan, 1, [1, 2, 3])
    assert len({t.proxy for t in toxics}) == proxies
    assert len(toxics) == len({(t.proxy, t.name) for t in toxics}) == 2 * proxies


def test_network_degradation_fault_title_names_the_toxiproxy_toxic_and_the_node() -> None:
    plan = Disturb.model_validate(
        {
            "fault": "disturb",
            "toxic": "latency",
            "links": "target",
            "at": 1,
            "attributes": {"latency": 40, "jitter": 30},
        }
    )
    assert network.disturbance(plan, "node 2") == "latency on links of node 2 (latency 40 ms, jitter 30 ms)"


def test_chaos_cluster_has_a_separate_proxy_for_each_direction_of_each_link(tmp_path: Path) -> None:
    built = build(ClusterPlan(), tmp_path, proxied=True)
    assert len(built.routes) == 9
    listening = [listen for listen, _ in built.routes.values()]
    assert len(set(listening)) == 9
    for node in built.config.nodes:
        for other, address in node.peer_overrides.items():
            assert built.routes[f"{node.id}-{other}"] == (address.port, built.config.node(other).entry.peer_port)
        assert built.routes[f"clients-{node.id}"] == (node.advertised_client_port, node.client_port)


def test_topology_without_proxies_connects_nodes_directly(tmp_path: Path) -> None:
    built = build(ClusterPlan(), tmp_path, proxied=False)
    assert not built.routes
    assert all(not node.peer_overrides and node.advertised_client_port is None for node in built.config.nodes)


def test_wrong_toxiproxy_path_does_not_fall_back_to_another_binary(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(BINARY_VARIABLE, "/nowhere/toxiproxy-server")
    assert find_toxiproxy_binary() is None
    assert "toxiproxy" in str(why_missing())


# -- the probe


@contextlib.asynccontextmanager
async def served(answer: bytes, *, close: bool) -> AsyncIterator[int]:
    """A server for one connection."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if await reader.read(10):
            writer.write(answer)
        while not close and await reader.read(65536):
            pass
        writer.close()
        with contextlib.suppress(ConnectionError):
            await writer.wait_closed()
        ended.set()

    ended = asyncio.Event()
    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        yield server.sockets[0].getsockname()[1]
        await ended.wait()


async def test_chaos_link_probe_reports_a_reply_to_its_ping() -> None:
    async with served(b"settings" + proxy_probe.PONG, close=False) as port:
        seen = await proxy_probe.probe_port(port, 5)
    assert (seen.connected, seen.pongs, seen.ended) == (True, 1, "")
    assert seen.answered_ms is not None


async def test_chaos_link_probe_reports_a_connection_that_stays_open_but_never_replies() -> None:
    async with served(b"", close=False) as port:
        seen = await proxy_probe.probe_port(port, 0.2)
    assert (seen.connected, seen.answered_ms, seen.ended) == (True, None, "")


async def test_chaos_link_probe_does_not_count_unrelated_bytes_as_a_ping_reply() -> None:
    async with served(b"settings", close=False) as port:
        seen = await proxy_probe.probe_port(port, 0.2)
    assert (seen.bytes, seen.answered_ms) == (8, None)


async def test_chaos_link_probe_reports_a_closed_connection() -> None:
    async with served(b"he", close=True) as port:
        seen = await proxy_probe.probe_port(port, 5, pings=1)
    assert seen.bytes <= 2
    assert seen.ended in ("closed", "reset")


async def test_chaos_link_probe_reports_a_refused_connection() -> None:
    (port,) = free_ports(1)
    assert (await proxy_probe.probe_port(port, 5)).ended == "refused"


async def test_slow_link_responds_to_the_probe_before_a_fault_and_is_not_taken_for_a_cut_one(monkeypatch) -> None:
    async def look(port, seconds, **_options):
        assert port == 1, "only gRPC responds to the probe"
        return proxy_probe.ProbeObservation(connected=True, answered_ms=2_000 if seconds > 2 else None)

    monkeypatch.setattr(proxy_probe, "probe_port", look)
    ports = {"clients-1": 1, "kafka-1": 2, "amqp-1": 3, "sqs-1": 4}
    run_context = SimpleNamespace(proxies=SimpleNamespace(listen=ports), topology=SimpleNamespace(tls=None))
    port, before = await network.probe_until_answered(run_context, ports, pings=1)
    assert before.answered_ms == (await look(port, network.required_silence_s(before))).answered_ms == 2_000


@pytest.mark.parametrize(("toxic", "attributes"), [("bandwidth", {"rate": 1}), ("slicer", {"average_size": 1})])
@pytest.mark.parametrize("done_ms", [None, 1_400])
def test_unfinished_probe_proves_a_toxic_only_if_it_finished_before_in_half_the_time(toxic, attributes, done_ms):
    fault = SimpleNamespace(plan=SimpleNamespace(toxic=toxic, attributes=attributes))
    before = proxy_probe.ProbeObservation(answered_ms=10, done_ms=done_ms, bytes=34_000)
    during = proxy_probe.ProbeObservation(answered_ms=10)
    assert network.DegradeLinkFault._shows_effect(fault, before, during) == (done_ms is not None)
    assert network.required_silence_s(before) >= 2 * (done_ms or 0) / 1000


@pytest.mark.parametrize(
    ("received", "done_ms", "is_proven"), [(2_047, 203, True), (2_047, 20, False), (0, 900, False)]
)
def test_probe_that_the_server_ends_proves_a_bandwidth_limit_by_the_bytes_that_arrived(received, done_ms, is_proven):
    fault = SimpleNamespace(plan=SimpleNamespace(toxic="bandwidth", attributes={"rate": 20}))
    before = proxy_probe.ProbeObservation(answered_ms=10, done_ms=10, bytes=34_000)
    during = proxy_probe.ProbeObservation(answered_ms=done_ms, done_ms=done_ms, bytes=received, ended="closed")
    assert network.DegradeLinkFault._shows_effect(fault, before, during) is is_proven


@pytest.mark.parametrize(("toxic", "attributes"), [("bandwidth", {"rate": 10_000_000}), ("latency", {"latency": 1})])
def test_slower_probe_does_not_prove_a_toxic_that_is_too_weak_to_be_its_cause(toxic, attributes):
    fault = SimpleNamespace(plan=SimpleNamespace(toxic=toxic, attributes=attributes))
    before, during = (proxy_probe.ProbeObservation(answered_ms=ms, done_ms=ms, bytes=34_000) for ms in (265, 368))
    assert not network.DegradeLinkFault._shows_effect(fault, before, during)


@pytest.mark.parametrize(
    ("answer", "version"), [(b"2.1.4", "2.1.4"), (b'{"version": "2.13.0"}\n', "2.13.0"), (b"", "")]
)
def test_toxiproxy_version_is_parsed_from_old_and_new_formats(answer: bytes, version: str) -> None:
    assert parse_toxiproxy_version(answer) == version
