"""Tests the fault that drops real packets. Each test with real rules runs in a process with a private network."""

from __future__ import annotations

import multiprocessing
import select
import socket
import subprocess
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from raftmq.testing.chaos import packet_filter, private_network
from raftmq.testing.chaos.fault_schema import Packets
from raftmq.testing.chaos.faults.packets import select_directions
from raftmq.testing.chaos.verdict import RunOutcome
from raftmq.testing.cluster_launcher import HOST
from tests.testing.chaos import short_runs

pytestmark = pytest.mark.extended

NODE_PORT = 21_000
FAULTY_PORT = 21_001
HEALTHY_PORT = 21_002


def build_plan(**keys: Any) -> Packets:
    return Packets(fault="packets", at=0, **keys)


def install(**keys: Any) -> str:
    return packet_filter.install(build_plan(**keys), [(FAULTY_PORT, "upstream"), (FAULTY_PORT, "downstream")])


def poll(condition: Callable[[], object]) -> None:
    """Poll without a pause, because each condition runs nft."""
    assert any(condition() for _ in range(10_000))


class Link:
    """Both ends of a connection through a redirected port."""

    def __init__(self, node: socket.socket, port: int) -> None:
        self.near = socket.create_connection((HOST, port))
        self.far, _ = node.accept()

    def check_passes(self, data: bytes) -> None:
        self.near.sendall(data)
        assert self.far.makefile("rb").read(len(data)) == data

    def check_drops(self, data: bytes, table: str) -> None:
        self.near.sendall(data)
        poll(lambda: packet_filter.count_packets(table)["dropped"])
        assert not select.select([self.near, self.far], [], [], 0)[0]


def check_black_hole(link: Link) -> None:
    table = install()
    link.check_drops(b"x", table)
    packet_filter.remove(table)
    assert link.far.recv(1) == b"x"
    install()


def check_rejection(link: Link) -> None:
    install(manner="refuse")
    link.near.sendall(b"x")
    with pytest.raises(ConnectionResetError):
        link.near.recv(1)
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((HOST, FAULTY_PORT))


def check_loss(link: Link) -> None:
    table = install(manner="loss", loss=0.02)
    while not (packets := packet_filter.count_packets(table))["dropped"]:
        link.check_passes(bytes(10_000))
    assert packets["dropped"] < packets["seen"]


def check_mtu(link: Link) -> None:
    table = install(manner="mtu", mtu_bytes=1000)
    link.check_passes(bytes(900))
    link.check_drops(bytes(1100), table)


def check_forgetting(link: Link) -> None:
    patient = install(manner="forget", idle_ms=600_000, lasts=700)
    link.check_passes(b"x")
    link.check_passes(b"y")
    assert not packet_filter.count_packets(patient)["dropped"]
    table = install(manner="forget", idle_ms=100)
    link.check_passes(b"x")
    poll(lambda: "expires" not in private_network.run_tool("nft", "list", "set", "ip", table, "active"))
    link.check_drops(b"y", table)


def check_all_manners() -> None:
    socket.setdefaulttimeout(60)
    with socket.create_server((HOST, NODE_PORT)) as node:
        for check in (check_black_hole, check_rejection, check_loss, check_mtu, check_forgetting):
            private_network.run_tool("nft", "flush", "ruleset")
            packet_filter.redirect_ports([(FAULTY_PORT, NODE_PORT), (HEALTHY_PORT, NODE_PORT)])
            check(Link(node, FAULTY_PORT))
            Link(node, HEALTHY_PORT).check_passes(bytes(2000))


def test_each_manner_affects_real_packets_of_its_own_link_only() -> None:
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        if reason := process.submit(packet_filter.prepare).result():
            pytest.skip(reason)
        process.submit(check_all_manners).result()


def test_no_tool_runs_in_the_machines_own_network(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subprocess, "run", lambda *_, **__: pytest.fail("a tool ran"))
    with pytest.raises(OSError, match=private_network.NOT_ENTERED):
        install()


def test_a_process_with_threads_stays_in_its_network(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(private_network, "_unshare", lambda: pytest.fail("a namespace was created"))
    with ThreadPoolExecutor(1) as thread:
        assert private_network.NEEDS in thread.submit(packet_filter.prepare).result()


async def test_an_experiment_is_unavailable_without_a_private_network(tmp_path: Path) -> None:
    _, verdict, _ = await short_runs.run(short_runs.short("[{fault: packets, at: 3}]"), tmp_path)
    assert verdict.level is RunOutcome.UNAVAILABLE
    assert verdict.reasons == (f"packets: {private_network.NOT_ENTERED}",)


@pytest.mark.parametrize(
    ("shape", "links"),
    [
        ("one-link", "1-2 2-1"),
        ("one-way", "2-1"),
        ("no-way-in", "2-1 3-1"),
        ("no-way-out", "1-2 1-3"),
        ("cycle", "1-2 2-3 3-1"),
        ("all-links", "1-2 1-3 2-1 2-3 3-1 3-2"),
    ],
)
def test_each_shape_selects_its_links(shape: str, links: str) -> None:
    assert {name for name, _ in select_directions(build_plan(shape=shape), 1, [2, 3])} == set(links.split())


@pytest.mark.parametrize(("keys", "key"), [({"loss": 0.5}, "loss"), ({"manner": "forget", "lasts": 3}, "idle_ms")])
def test_a_setting_that_would_have_no_effect_is_rejected(keys: dict[str, Any], key: str) -> None:
    with pytest.raises(ValueError, match=key):
        build_plan(**keys)
