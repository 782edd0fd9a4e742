"""Tests that a process which ends without closing its producers delivers their records, or fails."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import pytest

from raftmq import errors
from tests.support.client.cluster import Cluster, Fault

pytestmark = pytest.mark.extended

BLOCKING = """
import atexit, sys, raftmq.blocking
atexit.register(print, "an earlier exit handler")
report = open(sys.argv[2], "w")
report.write("unflushed")
producer = raftmq.blocking.connect(sys.argv[1]).open().producer("bills").open()
for number in range(500):
    producer.post(b"%d" % number)
"""
ASYNCHRONOUS = """
import asyncio, sys, raftmq
async def main():
    client = await raftmq.connect(sys.argv[1]).__aenter__()
    producer = await client.producer("bills").__aenter__()
    await producer.enqueue(b"0")
"""
IN_CHILD = """
import multiprocessing, sys, raftmq.blocking
def post():
    raftmq.blocking.connect(sys.argv[1]).open().producer("bills").open().post(b"0")
child = multiprocessing.get_context("fork").Process(target=post)
child.start()
child.join()
sys.exit(child.exitcode)
"""
CANCELLED = """
import asyncio, contextlib, sys, raftmq
async def serve(client, sent):
    async with client.producer("bills") as producer:
        await producer.enqueue(b"0")
        sent.set()
        await asyncio.Event().wait()
async def main():
    async with raftmq.connect(sys.argv[1]) as client:
        serving = asyncio.create_task(serve(client, sent := asyncio.Event()))
        await sent.wait()
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await serving
asyncio.run(main())
"""
IN_EXIT_HANDLER = """
import atexit, sys, raftmq.blocking
atexit.register(lambda: raftmq.blocking.connect(sys.argv[1]).open().producer("bills").open().post(b"0"))
"""
IN_LAST_EXIT_HANDLER = """
import atexit, sys

@atexit.register
def report():
    import raftmq.blocking
    raftmq.blocking.connect(sys.argv[1]).open().producer("bills").open().post(b"0")
"""
REJECTED = Fault(refuse=errors.CorruptBatch("as planned"))


async def run(source: str, cluster: Cluster, *arguments: Path) -> tuple[int | None, str]:
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", source, cluster.addresses, *arguments,
        stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT,
    )  # fmt: skip
    output, _ = await process.communicate()
    return process.returncode, output.decode()


@pytest.mark.quick
async def test_posted_records_are_delivered_at_exit(cluster: Cluster, tmp_path: Path) -> None:
    (bills,) = cluster.create("bills")
    assert await run(BLOCKING, cluster, tmp_path / "report") == (0, "an earlier exit handler\n")
    assert len(bills.values()) == 500


async def test_failed_record_fails_the_process_after_its_own_cleanup(cluster: Cluster, tmp_path: Path) -> None:
    cluster.create("bills")
    cluster.script("Produce", REJECTED)
    status, output = await run(BLOCKING, cluster, tmp_path / "report")
    assert status == 1
    assert "CorruptBatch: as planned" in output
    assert "an earlier exit handler" in output
    assert (tmp_path / "report").read_text() == "unflushed"


async def test_record_that_outlives_its_event_loop_fails_the_process(cluster: Cluster) -> None:
    cluster.create("bills")
    status, output = await run(ASYNCHRONOUS + "asyncio.run(main())", cluster)
    assert status == 1
    assert "for topic bills were still unsent" in output


async def test_record_is_delivered_at_exit_if_its_event_loop_can_still_run(cluster: Cluster) -> None:
    (bills,) = cluster.create("bills")
    status, _ = await run(ASYNCHRONOUS + "asyncio.new_event_loop().run_until_complete(main())", cluster)
    assert (status, bills.values()) == (0, [b"0"])


async def test_child_of_multiprocessing_delivers_its_records_or_fails(cluster: Cluster) -> None:
    (bills,) = cluster.create("bills")
    assert (await run(IN_CHILD, cluster), bills.values()) == ((0, ""), [b"0"])
    cluster.script("Produce", REJECTED)
    assert (await run(IN_CHILD, cluster))[0] == 1


@pytest.mark.parametrize(
    "source",
    [CANCELLED, IN_EXIT_HANDLER, IN_LAST_EXIT_HANDLER, IN_LAST_EXIT_HANDLER + "import raftmq.blocking"],
    ids=["cancelled", "in an exit handler", "imported by an exit handler", "in an earlier exit handler"],
)
async def test_process_succeeds_only_if_its_record_is_stored(cluster: Cluster, source: str) -> None:
    bills = cluster.create("bills")[0]
    assert (await run(source, cluster))[0] == 0
    assert bills.end == 1
    cluster.script("Produce", REJECTED)
    status, output = await run(source, cluster)
    assert status == 1
    assert "unfinished work" in output
