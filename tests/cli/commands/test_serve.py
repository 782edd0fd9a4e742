"""``raftmq serve``, where the node cannot start."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftmq.config import load
from raftmq.server.bind_addresses import ForeignAddress, with_bind_address
from tests.cli.conftest import Command

pytestmark = pytest.mark.extended


async def test_serve_exits_with_78_for_a_bad_config_and_75_for_an_address_that_may_appear_later(
    raftmq_command: Command, tmp_path: Path
) -> None:
    """The systemd unit relies on these exit codes."""
    ports = "client_port: 9401, peer_port: 9501, http_port: 9601"
    (tmp_path / "away.yml").write_text(
        f"cluster: c\ninsecure: true\nnodes: [{{id: 1, host: 192.0.2.1, {ports}, data: n1}}]\n"
    )
    with pytest.raises(ForeignAddress) as foreign:  # whether it may still appear depends on this machine
        with_bind_address(load(tmp_path / "away.yml").node(1))
    for number, file, code, expected_text in (
        ("1", "away.yml", 75 if foreign.value.may_appear else 78, "192.0.2.1"),
        ("2", "away.yml", 78, "there is no node 2"),
        ("1", "nothing.yml", 78, "No such file or directory"),
    ):
        ended = await raftmq_command("serve", "--node", number, "--config", file)
        assert (ended.code, expected_text in ended.err, "Traceback" in ended.err) == (code, True, False), ended.err
