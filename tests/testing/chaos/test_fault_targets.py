"""Tests how nodes are launched."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from raftmq.common.ids import NodeId
from raftmq.testing.chaos.application.triggers import NODE_VARIABLE, TriggerFiles
from raftmq.testing.chaos.node_faults import NodeFaultControls
from raftmq.testing.chaos.topology import LaunchScript


def test_chaos_node_launcher_applies_extra_environment_and_arguments_to_one_node_only(tmp_path: Path) -> None:
    launcher = LaunchScript(tmp_path / "launch", "/bin/echo")
    launcher.set(NodeId(2), ["export SHOWN=two", 'set -- "$@" "$SHOWN"'])
    arguments = ["-m", "raftmq", "serve", "--node"]

    def said(node: int) -> str:
        command = [str(launcher.path), *arguments, str(node)]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()

    assert said(1) == "-m raftmq serve --node 1"
    assert said(2) == "-m raftmq serve --node 2 two"


def test_traced_node_knows_its_id_although_a_fault_layer_has_added_arguments(tmp_path: Path) -> None:
    launcher = LaunchScript(tmp_path / "launch", "/bin/echo")
    layer = NodeFaultControls(tmp_path / "frames", create=True).environment
    traced = TriggerFiles(tmp_path / "triggers").prepare_nodes("")
    launcher.set(NodeId(2), [*layer, *traced, f'set -- "${NODE_VARIABLE}"'])
    assert subprocess.check_output([launcher.path, "-m", "raftmq", "serve", "--node", "2"], text=True) == "2\n"


def test_node_launched_by_a_chaos_run_does_not_inherit_config_overrides_from_the_environment(tmp_path: Path) -> None:
    variables = {"PATH": os.defpath, "RAFTMQ_CFG_NODES__1__DATA": "/srv/raftmq", "RAFTMQ_DEBUG": "1"}
    command = [str(LaunchScript(tmp_path, "/usr/bin/env").path)]
    inherited = subprocess.run(command, env=variables, capture_output=True, text=True, check=True).stdout
    assert [line for line in inherited.splitlines() if line.startswith("RAFTMQ_")] == ["RAFTMQ_DEBUG=1"]
