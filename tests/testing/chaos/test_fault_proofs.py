"""Tests that a fault without effect is not reported as fired, and that healing undoes everything that it requested."""

from __future__ import annotations

import contextlib
import shutil
from collections import Counter
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from pydantic import TypeAdapter

from raftmq.testing.chaos import disk_mounts, faults, packet_filter
from raftmq.testing.chaos.fault_schema import FaultPlan
from raftmq.testing.chaos.fault_targets import Capabilities, RunContext
from raftmq.testing.chaos.faults import base, cluster, crash_points, disk, ld_preload, processes
from raftmq.testing.chaos.faults.base import Fault, NotAsPlanned
from raftmq.testing.chaos.node_faults import Order, Write
from tests.testing.chaos import fake_run_context

pytestmark = pytest.mark.extended

PLAN: TypeAdapter[Any] = TypeAdapter(FaultPlan)

PROXIED: list[dict[str, Any]] = [
    {"fault": "kill"},
    {"fault": "pause"},
    {"fault": "rolling-restart"},
    {"fault": "upgrade"},
    {"fault": "starve", "manner": "hogs", "hogs": 1},
    {"fault": "packets"},
    {"fault": "cut"},
    {"fault": "cut", "manner": "hold"},
    {"fault": "cut", "manner": "refuse"},
    {"fault": "cut", "shape": "clients"},
    {"fault": "disturb", "toxic": "latency", "attributes": {"latency": 900}},
    {"fault": "disturb", "toxic": "bandwidth", "attributes": {"rate": 1}},
    {"fault": "disturb", "toxic": "slicer", "attributes": {"average_size": 1}},
    {"fault": "disturb", "toxic": "reset_peer"},
    {"fault": "disturb", "toxic": "limit_data", "attributes": {"bytes": 10}},
    {"fault": "disturb", "toxic": "slow_close", "attributes": {"delay": 2000}},
    {"fault": "messages", "duplicate": 1000, "replay": 1000},
    {"fault": "sync-error"},
    {"fault": "slow-sync"},
    {"fault": "read-error"},
    {"fault": "read-error", "when": "serve", "target": "leader"},
    {"fault": "slow-read"},
    {"fault": "die"},
    {"fault": "die", "write": "hard-state", "where": "before-write"},
    {"fault": "disk-full"},
    {"fault": "power-cut"},
    {"fault": "clock-jump"},
    {"fault": "clock-rate"},
    {"fault": "damage", "what": "flip"},
    {"fault": "damage", "what": "delete"},
    {"fault": "damage", "what": "wipe"},
    {"fault": "bit-rot"},
    {"fault": "flip-bit"},
    {"fault": "twin"},
    {"fault": "burst"},
    {"fault": "leader-storm"},
    {"fault": "slow-consumers", "consumers": 1},
    {"fault": "outlive", "manner": "kill"},
    {"fault": "outlive", "manner": "cut"},
    {"fault": "move-replicas"},
    {"fault": "drain-node"},
    {"fault": "workers", "manner": "kill"},
    {"fault": "workers", "manner": "pause"},
    {"fault": "workers", "manner": "cut"},
    {"fault": "application", "manner": "kill"},
    {"fault": "application", "manner": "pause"},
    {"fault": "application", "manner": "cut"},
]
BARE: list[dict[str, Any]] = [
    {"fault": "cut"},
    {"fault": "cut", "manner": "hold"},
    {"fault": "disturb", "toxic": "latency", "attributes": {"latency": 900}},
    {"fault": "outlive", "manner": "cut"},
    {"fault": "disk-full"},
    {"fault": "power-cut"},
]
"""What is made otherwise where there are neither proxies nor root."""


def of(plan: dict[str, Any], run_context: RunContext) -> Fault[Any]:
    checked = PLAN.validate_python({"at": 1, "lasts": 0} | plan)
    return faults.fault_class(checked, run_context.capabilities)(checked, run_context)


async def once(fault: Fault[Any]) -> None:
    """Inject and heal a fault. Like the engine, attempt the healing even if the injection fails."""
    assert fault.title
    for step in (fault.inject, fault.heal):
        with contextlib.suppress(Exception):
            await step()


@pytest.fixture(autouse=True)
def _without_effect(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable the effects that bypass the fake run context, and shorten the waits for them."""
    monkeypatch.setattr(disk_mounts, "cut_power", lambda directory: None)
    monkeypatch.setattr(disk_mounts, "restore_power", lambda directory: None)
    monkeypatch.setattr(disk, "_damage_file", lambda path, what: {})
    monkeypatch.setattr(disk, "_flip_bit_in_random_file", lambda directory, rng: "")
    monkeypatch.setattr(packet_filter, "_run_nft_script", lambda script: None)
    monkeypatch.setattr(packet_filter, "count_packets", lambda table: {"seen": 9, "dropped": 0})
    monkeypatch.setattr(shutil, "rmtree", lambda directory: None)
    for module, name in (
        (base, "STOPS_SECONDS"), (ld_preload, "STARTS_SECONDS"), (processes, "READY_SECONDS"),
        (crash_points, "WRITES_SECONDS"),
        (cluster, "REMOVED_SECONDS"), (cluster, "FETCHED_SECONDS"), (disk, "WRITES_SECONDS"),
    ):  # fmt: skip
        monkeypatch.setattr(module, name, 0.05)


def assert_undone(run_context: RunContext, done: list[str]) -> None:
    asked = Counter(tuple(one.split(" ", 1)) for one in done if " " in one)
    for there, back in (("add", "remove"), ("disable", "enable"), ("pause", "resume"), ("end", "revive")):
        assert {what: n for (verb, what), n in asked.items() if verb == there} == {
            what: n for (verb, what), n in asked.items() if verb == back
        }
    for cells in (*run_context.shims.values(), *run_context.frames.values()):
        assert [cells[i] for i in range(16) if i != Order.DELAY_MS] == [0] * 15


def _id(plan: dict[str, Any]) -> str:
    return " ".join(
        str(plan[key]) for key in ("fault", "write", "shape", "manner", "toxic", "what", "when") if key in plan
    )


@pytest.mark.parametrize("plan", PROXIED, ids=_id)
async def test_chaos_fault_that_had_no_measurable_effect_is_not_counted_as_injected(
    plan: dict[str, Any], tmp_path: Path
) -> None:
    # Writes to this file fail, and not for want of room.
    async with fake_run_context.run_context(tmp_path, nodes=4 if plan["fault"] == "move-replicas" else 3) as (
        run_context,
        done,
    ):
        ballast = run_context.topology.config.node(1).data_directory / disk_mounts.BALLAST
        ballast.symlink_to("/proc/self/oom_score_adj")
        fault = of(plan, run_context)
        await once(fault)
        assert not fault.proof.fired, fault.proof.evidence
        assert not fault.proof.violation
        assert_undone(run_context, done)


@pytest.mark.parametrize("plan", BARE, ids=_id)
async def test_chaos_fault_without_toxiproxy_is_not_counted_as_injected_if_it_had_no_effect(
    plan: dict[str, Any], tmp_path: Path
) -> None:
    async with fake_run_context.run_context(tmp_path, proxied=False) as (run_context, done):
        fault = of(plan, run_context)
        await once(fault)
        assert not fault.proof.fired, fault.proof.evidence
        assert_undone(run_context, done)


@pytest.mark.parametrize("plan", [one for one in PROXIED if one["fault"] in ("cut", "disturb")], ids=_id)
async def test_chaos_network_fault_on_an_already_dead_link_is_not_counted_as_injected(
    plan: dict[str, Any], tmp_path: Path
) -> None:
    async with fake_run_context.run_context(tmp_path, alive=False) as (run_context, _):
        fault = of(plan, run_context)
        await once(fault)
        assert not fault.proof.fired, fault.proof.evidence


async def test_chaos_node_drain_is_not_counted_as_injected_on_a_node_without_replicas(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with fake_run_context.run_context(tmp_path, nodes=4) as (run_context, _):
        monkeypatch.setattr(run_context.admin, "list_replicas", AsyncMock(return_value=[]))
        monkeypatch.setattr(run_context.admin, "wait", AsyncMock(return_value=SimpleNamespace(state="done")))
        fault = of({"fault": "drain-node", "target": 4}, run_context)
        await fault.inject()
        assert fault.proof.evidence["drained"] == "done"
        assert not fault.proof.fired


async def test_chaos_cpu_starvation_is_not_counted_as_injected_on_a_dead_node(tmp_path: Path) -> None:
    async with fake_run_context.run_context(tmp_path, alive=False) as (run_context, _):
        fault = of({"fault": "starve"}, run_context)
        await once(fault)
        assert not fault.proof.fired


async def test_chaos_crash_fault_is_rejected_if_another_crash_is_already_armed_on_that_node(tmp_path: Path) -> None:
    async with fake_run_context.run_context(tmp_path) as (run_context, _):
        cells = run_context.frames[fake_run_context.N1]
        cells[Order.WRITE], cells[Order.DIE_BEFORE_SYNC] = Write.SNAPSHOT_INSTALL, 1
        fault = of({"fault": "die", "write": "hard-state"}, run_context)
        with pytest.raises(NotAsPlanned, match="already set a crash point on node 1"):
            await fault.inject()
        await fault.heal()
        assert (cells[Order.WRITE], cells[Order.DIE_BEFORE_SYNC]) == (Write.SNAPSHOT_INSTALL, 1)


@pytest.mark.parametrize(
    ("starts", "outlived"),
    [({0: 6, 1: 0, 3: 9}, True), ({0: 6, 1: 9, 3: 8}, False), ({0: 6, 1: 9}, False), ({}, False)],
)
def test_chaos_check_deems_a_node_behind_retention_only_if_all_partitions_were_trimmed_past_its_log(
    starts: dict[int, int], outlived: bool
) -> None:
    assert cluster._is_behind_log_start({0: 5, 3: 8}, starts) is outlived


def test_every_chaos_fault_type_has_a_test_for_the_case_that_it_has_no_effect() -> None:
    every = {
        crash_points.CrashAtRaftWriteFault,
        *faults._CLASSES.values(),
        *faults._WITHOUT_PROXIES.values(),
        *faults._WITHOUT_DISKS.values(),
    }
    tried = {
        faults.fault_class(PLAN.validate_python({"at": 1} | plan), capabilities)
        for plans, capabilities in (
            (PROXIED, Capabilities()),
            (BARE, Capabilities(why_no_proxies="none", why_no_disks="no root")),
        )
        for plan in plans
    }
    assert tried == every
