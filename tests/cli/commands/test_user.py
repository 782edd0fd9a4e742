"""The sources from which ``raftmq user`` takes a password, before it contacts a node."""

from __future__ import annotations

import os
import pty
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.conftest import ENVIRONMENT, Command

pytestmark = pytest.mark.extended

USAGE = 2


async def test_password_is_not_accepted_as_a_command_line_argument(raftmq_command: Command) -> None:
    assert (await raftmq_command("user", "add", "billing", "secret")).code == USAGE


@pytest.mark.parametrize("verb", ["add", "password"])
async def test_missing_password_or_password_file_is_a_usage_error(
    raftmq_command: Command, verb: str, tmp_path: Path
) -> None:
    ended = await raftmq_command("user", verb, "billing", stdin=b"", COLUMNS="400")
    assert (ended.code, "no password given" in ended.err) == (USAGE, True)
    missing = str(tmp_path / "none")
    ended = await raftmq_command("user", verb, "billing", "--password-file", missing, COLUMNS="400")
    assert (ended.code, bool(re.search(r"the password file .* cannot be read", ended.err))) == (USAGE, True)


@pytest.mark.parametrize("verb", ["add", "password"])
def test_ctrl_c_exits_the_password_prompt(verb: str, closed_address: str) -> None:
    terminal, end = pty.openpty()
    command = [sys.executable, "-m", "raftmq", "user", verb, "billing", "--bootstrap", closed_address]
    asking = subprocess.Popen(command, env=ENVIRONMENT, stdin=end, stderr=end, start_new_session=True)
    try:
        asked = b""
        while b"Password:" not in asked:
            asked += os.read(terminal, 1_000)
        asking.send_signal(signal.SIGINT)
        assert asking.wait(timeout=60) == 1
    finally:
        asking.kill()
        asking.wait()
        os.close(terminal)
        os.close(end)
