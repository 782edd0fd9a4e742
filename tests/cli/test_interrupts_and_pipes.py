"""How commands behave on Ctrl-C, on a closed or full output, and while they wait for the cluster."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import raftmq
from raftmq.cli import main
from raftmq.cli.command_runner import Target
from raftmq.cli.commands.messages import consume, produce
from raftmq.cli.input.options import RecordAttributes
from raftmq.cli.input.record_parser import Input
from raftmq.client import Acks
from raftmq.errors import NoLeader, NotEnoughReplicas, Unavailable
from tests.cli.conftest import ENVIRONMENT, Command
from tests.node.storage.whole_disk import make_disk
from tests.support.client.cluster import Cluster, Fault

pytestmark = pytest.mark.extended

OK = 0
FAILED = 1
INTERRUPTED = 130
REFUSED = Fault(refuse=NotEnoughReplicas("1 of 2"))


async def started(*arguments: str, out: int = subprocess.PIPE, cwd: Path | None = None) -> asyncio.subprocess.Process:
    return await asyncio.create_subprocess_exec(
        sys.executable, "-m", "raftmq", *arguments,
        stdin=subprocess.PIPE, stdout=out, stderr=subprocess.PIPE, cwd=cwd,
        env=ENVIRONMENT | {"PYTHONUNBUFFERED": ""},
    )  # fmt: skip


@pytest.fixture(autouse=True)
def default_sigint_handler() -> Iterator[None]:
    """A shell's background job ignores Ctrl-C, and the processes started here would inherit that."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.fixture
def closed_pipe() -> int:
    """The write end of a pipe whose reader has exited."""
    reading, writing = os.pipe()
    os.close(reading)
    return writing


# -- output that nobody takes --------------------------------------------------------------------------------------


@pytest.mark.parametrize(("is_whole", "code"), [(True, OK), (False, FAILED)])
async def test_verify_keeps_its_exit_code_when_stdout_is_closed(
    tmp_path: Path, closed_pipe: int, is_whole: bool, code: int
) -> None:
    make_disk(tmp_path / "data")
    if not is_whole:
        (tmp_path / "data" / "marker").write_bytes(b"scratched")
    verifying = await started("verify", "data", out=closed_pipe, cwd=tmp_path)
    os.close(closed_pipe)
    _, err = await verifying.communicate()
    assert (verifying.returncode, err) == (code, b"")


@pytest.mark.parametrize("command", [("topic", "list"), ("topic", "list", "--json"), ("consume", "orders")])
async def test_full_disk_on_stdout_is_reported_without_a_traceback(cluster: Cluster, command: tuple[str, ...]) -> None:
    cluster.create("orders")
    async with raftmq.connect(cluster.addresses) as client, client.producer("orders") as producer:
        await producer.send(b"x")
    full = os.open("/dev/full", os.O_WRONLY)
    failing = await started(*command, "--bootstrap", cluster.addresses, out=full)
    os.close(full)
    _, err = await failing.communicate()
    assert err.decode() == "error: the output cannot be written: No space left on device\n"
    assert failing.returncode == FAILED


@pytest.mark.parametrize(("closed", "out"), [("<&- 2>&-", b"[]\n"), (">&-", b"")])
async def test_command_succeeds_with_closed_standard_streams(cluster: Cluster, closed: str, out: bytes) -> None:
    script = f'exec "$0" -m raftmq topic list --json --bootstrap {cluster.addresses} {closed}'
    listing = await asyncio.create_subprocess_exec(
        "sh", "-c", script, sys.executable, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=ENVIRONMENT
    )
    assert (await listing.communicate(), listing.returncode) == ((out, b""), OK)


async def test_consume_follow_exits_when_its_reader_closes_the_pipe(cluster: Cluster, closed_pipe: int) -> None:
    """`| head` has exited, and the next record may never come."""
    cluster.create("orders")
    following = await started("consume", "orders", "--follow", "--bootstrap", cluster.addresses, out=closed_pipe)
    os.close(closed_pipe)
    _, err = await following.communicate()
    assert (following.returncode, err) == (OK, b"")


# -- Ctrl-C and SIGTERM --------------------------------------------------------------------------------------------


def test_ctrl_c_during_startup_exits_with_code_130(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(main, "build", interrupted)
    monkeypatch.setattr(sys, "argv", ["raftmq", "topic"])
    with pytest.raises(SystemExit) as end:
        main.main()
    assert end.value.code == INTERRUPTED


def test_cli_entry_point_imports_nothing_slow_before_handling_ctrl_c() -> None:
    script = (
        "import sys, raftmq.cli.main; print(*sorted({'typer', 'rich', 'pydantic', 'grpc', 'yaml'} & {*sys.modules}))"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert done.stdout == "\n"


async def test_produce_command_waits_for_acks_after_one_ctrl_c_and_exits_after_a_second(cluster: Cluster) -> None:
    cluster.create("orders")
    cluster.script("Produce", *[REFUSED] * 10_000)
    producing = await started("produce", "orders", "--bootstrap", cluster.addresses)
    assert producing.stdin is not None
    assert producing.stderr is not None
    producing.stdin.write(b"one\ntwo\n")
    await cluster.called("Produce", 1)
    producing.send_signal(signal.SIGINT)
    line = b"why nothing is acknowledged, which it says first on a slow machine"
    while line and not line.startswith(b"waiting"):
        line = await producing.stderr.readline()
    assert line == b"waiting for 2 records to be acknowledged; press Ctrl-C again to stop waiting\n"
    producing.send_signal(signal.SIGINT)
    *_, last = (await producing.stderr.read()).splitlines()
    assert last == b"interrupted: 0 records were acknowledged; 2 were not, but may have been stored"
    assert await producing.wait() == INTERRUPTED


@pytest.fixture
async def lines(tmp_path: Path) -> AsyncIterator[Path]:
    """A FIFO whose writer stays open."""
    path = tmp_path / "fifo"
    os.mkfifo(path)
    writing = os.open(path, os.O_RDWR)
    os.write(writing, b"one\ntwo\n")
    yield path
    os.close(writing)


async def test_cancelled_produce_does_not_wait_for_the_delivery_timeout(
    cluster: Cluster, lines: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(produce, "DRAIN_TIMEOUT_S", 0)
    cluster.create("orders")
    cluster.script("Produce", *[REFUSED] * 10_000)
    sending = produce._Sender("orders", Acks.ALL, RecordAttributes([]))
    async with (
        raftmq.connect(cluster.addresses) as client,
        client.producer("orders", delivery_timeout_ms=2**31 - 1) as producer,
    ):
        task = asyncio.create_task(sending.send_all(producer, [lines], Input(), [None], lambda: 0))
        await cluster.called("Produce", 1)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
    assert (sending.acknowledged, sending.unsettled_count) == (0, 2)


# -- questions without an answer -----------------------------------------------------------------------------------


async def test_cli_admin_call_timeout_reports_the_first_no_leader_error_not_later_connection_errors(
    cluster: Cluster,
) -> None:
    """The timeout is simulated. The error that was being retried is raised, whatever has failed since."""
    down = Unavailable("cannot connect")
    cluster.script("ListTopics", *[Fault(refuse=error) for error in (NoLeader("no quorum"), down, down, down)])

    async def look_up() -> None:
        async with Target(cluster.addresses, Path()).lookup_client() as client:
            asking = asyncio.create_task(client.admin.list_topics())
            await cluster.called("ListTopics", 3)
            asking.cancel()
            raise TimeoutError

    with pytest.raises(NoLeader, match="no quorum"):
        await look_up()


@pytest.mark.parametrize(("assignment", "is_told"), [((), True), ((("orders", 0),), False)])
async def test_consume_command_prints_a_hint_if_its_group_assigns_it_no_partitions(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, assignment: object, is_told: bool
) -> None:
    monkeypatch.setattr(consume, "IDLE_NOTICE_AFTER_S", 0)
    member: Any = SimpleNamespace(group="billing", assignment=assignment)
    assert consume._with_idle_notice(member) is member
    for _ in range(3):  # turns of the loop, in which the timer has its own
        await asyncio.sleep(0)
    assert ("'raftmq group describe billing' shows who has them" in capsys.readouterr().err) == is_told


async def test_consume_reports_why_it_is_retrying(client_command: Command, cluster: Cluster) -> None:
    cluster.create("orders")
    await client_command("produce", "orders", stdin=b"one\n")
    cluster.script("Fetch", *[Fault(refuse=NoLeader("no quorum", retry_after_ms=1_100))] * 3)
    consumed = await client_command("consume", "orders")
    assert (consumed.code, consumed.out) == (OK, "one\n")
    assert consumed.err == "orders is not readable right now, retrying (NO_LEADER: no quorum)\n"
