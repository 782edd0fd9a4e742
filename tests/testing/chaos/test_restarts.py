"""Tests the rolling restart and upgrade faults, and how leadership handovers are counted in a node's log."""

from __future__ import annotations

import subprocess
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftmq.common.ids import NodeId
from raftmq.errors import ClusterTooOld
from raftmq.testing.chaos.fault_schema import RollingRestart, Upgrade
from raftmq.testing.chaos.faults.processes import RollingRestartFault, leadership_handover_counts
from raftmq.testing.chaos.faults.upgrade import UpgradeFault
from raftmq.testing.chaos.topology import LaunchScript
from tests.testing.chaos import fake_run_context


def log(*events: str) -> str:
    return "".join(f"timestamp='2026-01-01T00:00:00.000000Z' level='info' node=1 event={event}\n" for event in events)


def began(group: int) -> str:
    return f"'leadership began' group={group} term=3"


def ended(group: int) -> str:
    return f"'leadership ended' group={group} term=4"


def test_rolling_restart_counts_leaderships_ended_during_shutdown_as_transferred() -> None:
    assert leadership_handover_counts(
        log("'starting' version='1'", began(0), began(1), "'stopping'", ended(1), ended(0))
    ) == (
        2,
        0,
    )


def test_rolling_restart_does_not_count_a_leadership_kept_until_exit_as_transferred() -> None:
    assert leadership_handover_counts(log("'starting'", began(0), began(1), "'stopping'", ended(1), "'stopped'")) == (
        2,
        1,
    )


def test_rolling_restart_does_not_count_a_leadership_that_ended_before_shutdown() -> None:
    assert leadership_handover_counts(log("'starting'", began(0), ended(0), began(1), "'stopping'", ended(1))) == (1, 0)


def test_rolling_restart_counts_leader_transfers_only_since_the_last_start_in_a_node_log() -> None:
    before = log("'starting'", began(0), began(1), "'stopping'", ended(0))
    assert leadership_handover_counts(before + log("'starting'", began(2), "'stopping'", ended(2))) == (1, 0)


def test_rolling_restart_counts_no_leader_transfers_if_the_node_never_logged_a_shutdown() -> None:
    assert leadership_handover_counts(log("'starting'", began(0), began(1))) == (2, 2)


class ExitingProcesses(fake_run_context.StubbornProcesses):
    """Fake processes that exit with a given status and leave a log."""

    status = 0
    said = log("'starting'", began(0), "'stopping'", ended(0))
    by_itself = True

    def pid(self, node: NodeId) -> int | None:
        return 1000 + self._done.count(f"start {node}")

    def exit_status(self, node: NodeId) -> int | None:
        return self.status

    def log_file(self, node: NodeId) -> Path:
        path = super().log_file(node)
        path.write_text(self.said)
        return path

    async def stop(self, node: NodeId) -> bool:
        return self.by_itself


async def restarted(tmp_path: Path, **differently: Any) -> tuple[bool, str]:
    async with fake_run_context.run_context(tmp_path) as (run_context, done):
        run_context.processes = ExitingProcesses(run_context.topology.config, tmp_path, None, done)
        for name, value in differently.items():
            setattr(run_context.processes, name, value)
        fault = RollingRestartFault(RollingRestart(fault="rolling-restart", at=1), run_context)
        await fault.inject()
        await fault.heal()
        return fault.proof.fired, fault.proof.violation


async def test_rolling_restart_fault_counts_as_injected_if_nodes_transfer_leadership_and_exit_cleanly(
    tmp_path: Path,
) -> None:
    assert await restarted(tmp_path) == (True, "")


async def test_rolling_restart_fault_is_not_counted_as_injected_if_a_node_had_to_be_killed(tmp_path: Path) -> None:
    assert await restarted(tmp_path, by_itself=False, status=-9) == (False, "")


async def test_rolling_restart_fault_is_not_counted_as_injected_if_a_node_exits_while_still_leader(
    tmp_path: Path,
) -> None:
    assert await restarted(tmp_path, said=log("'starting'", began(0), "'stopping'", "'stopped'")) == (False, "")


async def test_rolling_restart_fault_is_not_counted_as_injected_if_no_node_was_a_leader(tmp_path: Path) -> None:
    assert await restarted(tmp_path, said=log("'starting'", "'stopping'", "'stopped'")) == (False, "")


async def test_nonzero_exit_during_a_rolling_restart_is_a_violation(tmp_path: Path) -> None:
    fired, violation = await restarted(tmp_path, status=3)
    assert not fired
    assert violation == "node 1 exited with status 3, node 2 exited with status 3, node 3 exited with status 3"


def command_of(launcher: LaunchScript, node: int) -> str:
    """Return the arguments that a launcher passes on, if both releases are ``echo``."""
    arguments = [str(launcher.path), "-m", "raftmq", "serve", "--node", str(node)]
    return subprocess.run(arguments, capture_output=True, text=True, check=True).stdout.strip()


async def upgraded(tmp_path: Path, launcher: LaunchScript, **plan: Any) -> UpgradeFault:
    async with fake_run_context.run_context(tmp_path / "run") as (run_context, done):
        run_context.processes = ExitingProcesses(run_context.topology.config, tmp_path, None, done)
        run_context.launcher = launcher
        fault = UpgradeFault(Upgrade(fault="upgrade", at=1, **plan), run_context)
        await fault.inject()
        return fault


async def test_chaos_downgrade_fault_starts_only_the_named_nodes_with_the_previous_release(tmp_path: Path) -> None:
    previous = tmp_path / "it's $old"
    previous.write_text('#!/bin/sh\necho previous "$@"\n')
    previous.chmod(0o755)
    launcher = LaunchScript(tmp_path, "/bin/echo", previous)
    fault = await upgraded(tmp_path, launcher, to="previous", nodes=[2])
    assert (fault.title, fault.proof.fired) == ("downgrade node 2", True)
    assert [command_of(launcher, node) for node in (1, 2)] == ["-m raftmq serve --node 1", "previous serve --node 2"]


async def test_chaos_upgrade_fault_without_a_previous_release_is_reported_as_a_plain_restart(tmp_path: Path) -> None:
    launcher = LaunchScript(tmp_path, "/bin/echo")
    fault = await upgraded(tmp_path, launcher, to="previous", nodes=[2])
    assert fault.title == "restart node 2 with the same release (an upgrade needs --previous-release)"
    assert command_of(launcher, 2) == "-m raftmq serve --node 2"


async def test_chaos_upgrade_fault_is_not_counted_as_injected_if_the_cluster_version_did_not_rise(
    tmp_path: Path,
) -> None:
    fault = await upgraded(tmp_path, LaunchScript(tmp_path, "/bin/echo"), raise_version=True)
    assert not fault.proof.fired


async def test_chaos_upgrade_fault_retries_raising_the_cluster_version_until_all_nodes_support_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    errors = [ClusterTooOld("node 3 does not support this version")]

    async def raise_version(_admin: Any, version: int, **_named: Any) -> Any:
        if errors:
            raise errors.pop()
        return SimpleNamespace(version=version, behind=())

    monkeypatch.setattr(fake_run_context.Idle, "raise_version", raise_version)
    fault = await upgraded(tmp_path, LaunchScript(tmp_path, "/bin/echo"), raise_version=True)
    assert fault.proof.fired
