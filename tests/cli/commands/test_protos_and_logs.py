"""``raftmq protos`` and ``raftmq logs``, which need no running cluster."""

from __future__ import annotations

from pathlib import Path

import pytest
from typer.testing import CliRunner

from raftmq.cli.commands.nodes.logs import LogFile
from raftmq.cli.main import build
from tests.cli.conftest import ROOT, Command

pytestmark = pytest.mark.extended


def test_protos_command_overwrites_edited_files_only_with_force(tmp_path: Path) -> None:
    def contents(directory: Path) -> dict[str, bytes]:
        return {file.name: file.read_bytes() for file in (directory / "raftmq/v1").glob("*.proto")}

    def protos(*options: str) -> int:
        return CliRunner().invoke(build(["protos"]), ["protos", str(tmp_path), *options]).exit_code

    assert protos() == protos() == 0
    assert contents(tmp_path) == contents(ROOT / "proto")
    assert (tmp_path / "raftmq.binpb").read_bytes() == (ROOT / "raftmq/v1/descriptors.binpb").read_bytes()
    (tmp_path / "raftmq/v1/types.proto").write_text("edited")
    assert protos() == 2
    assert contents(tmp_path)["types.proto"] == b"edited"
    assert protos("--force") == 0
    assert contents(tmp_path) == contents(ROOT / "proto")


async def test_logs_command_merges_node_logs_by_time(raftmq_command: Command, tmp_path: Path) -> None:
    (tmp_path / "cluster.yml").write_text((ROOT / "cluster.yml").read_text())
    (tmp_path / "data").mkdir()
    (tmp_path / "data/n1.log").write_text("timestamp='1Z' a\ntimestamp='3Z' c\ntraceback\n")
    (tmp_path / "data/n2.log").write_text("timestamp='2Z' b\ntimestamp='4Z' d\n")
    ended = await raftmq_command("logs", "--max", "4")
    assert [line.split()[-1] for line in ended.out.splitlines()] == ["b", "c", "traceback", "d"]


def test_following_a_node_log_file_yields_only_complete_lines_and_restarts_after_truncation(tmp_path: Path) -> None:
    file = LogFile(tmp_path / "n1.log")
    for content, expected in ((b"one\ntw", b"one\n"), (b"one\ntwo\n", b"two\n"), (b"new\n", b"new\n")):
        file.path.write_bytes(content)
        assert [line for _, line in file.new_lines()] == [expected]
