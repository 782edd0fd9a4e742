"""Every example in the Python guide runs."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest

import raftmq
from raftmq.client import Client
from tests.support.client.cluster import Cluster
from tests.support.client.leases import until

pytestmark = pytest.mark.extended

ROOT = Path(__file__).parents[2]
RUN_ELSEWHERE = ("Transactions", "Traces", "Testing your application")
"""The sections whose examples need real nodes or the simulator, and have tests of their own."""


def examples(page: str, cluster: Cluster) -> list[str]:
    """Return the page's Python blocks, pointed at the simulated cluster and without the call that starts
    the program."""
    sections = (ROOT / page).read_text().split("\n## ")
    text = "\n".join(section for section in sections if section.partition("\n")[0] not in RUN_ELSEWHERE)
    blocks: list[str] = re.findall(r"^```python\n(.*?)^```", text, re.DOTALL | re.MULTILINE)
    return [
        re.sub(r'connect\("[^"]*"\)', f'connect("{cluster.addresses}")', block.replace("asyncio.run(main())", ""))
        for block in blocks
    ]


def run(block: str, known: dict[str, Any]) -> Any:
    """Execute a block and return the function that it defines."""
    before = set(known)
    exec(compile(block, "python.md", "exec"), known)
    [name] = [name for name in known if name not in before and callable(known[name]) and name != "Callable"]
    return known.pop(name)


async def run_until(endless: Coroutine[Any, Any, None], condition: Callable[[], bool]) -> None:
    running = asyncio.create_task(endless)
    await until(condition)
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running


@pytest.fixture
def known() -> dict[str, Any]:
    return {"asyncio": asyncio, "raftmq": raftmq, "__builtins__": __builtins__}


async def test_python_guide_examples_run(
    cluster: Cluster, client: Client, known: dict[str, Any], capsys: pytest.CaptureFixture[str]
) -> None:
    blocks = iter(examples("docs/build/python.md", cluster))
    for topic in ("orders", "readings", "invoices", "bills"):
        cluster.create(topic, 1)
    await run(next(blocks), known)()
    assert cluster.topics["orders"][0].end == 1_000
    await client.admin.delete_topic("orders")
    cluster.create("orders", 1)
    async with client.producer("orders") as producer:
        await run(next(blocks), known)(producer)

    futures: list[asyncio.Future[raftmq.RecordReceipt]] = []
    offer = run(next(blocks), known)
    async with client.producer("orders", buffer_bytes=100) as producer:
        assert offer(producer, b"reading", futures.append)
        assert not offer(producer, b"r" * 60, futures.append)
    assert [future.result().offset for future in futures] == [1]

    bill = run(next(blocks), known)
    assert [await bill(client, b"42"), await bill(client, b"42")] == [True, False]
    async with client.producer("orders") as producer:
        await run(next(blocks), known)(producer, b"order")
    await run(next(blocks), known)(client, [b"1", b"2"])
    assert cluster.topics["readings"][0].values() == [b"1", b"2"]
    await run_until(run(next(blocks), known)(client), lambda: cluster.topics["bills"][0].end == 3)
    capsys.readouterr()
    await run(next(blocks), known)(client)
    assert capsys.readouterr().out.count("\n") == 3

    cluster.create("prices")
    async with client.producer("prices") as producer:
        await producer.send(b"4.50", key=b"socks")
    assert await run(next(blocks), known)(client, "socks") == 4.5

    await run_until(run(next(blocks), known)(client), lambda: "packing" in capsys.readouterr().out)
    capsys.readouterr()
    assert [run(next(blocks), known).__name__ for _ in range(3)] == ["bill_all", "careful", "catch_up"], (
        "groups need real nodes"
    )

    await run(next(blocks), known)(client, b"7")
    assert capsys.readouterr().out == "orders 3\n"
    cluster.create("replies", 1)
    async with client.consumer("orders", start="latest") as requests:
        asked = asyncio.create_task(run(next(blocks), known)(client))
        await client.reply(await anext(requests), b"1.20")
        assert await asked == b"1.20"

    await client.admin.delete_topic("orders")
    await asyncio.to_thread(run(next(blocks), known))
    assert "b'soon'" in capsys.readouterr().out
    await client.admin.delete_topic("orders")
    await run(next(blocks), known)(client)
    assert run(next(blocks), known).__name__ == "replace", "operations are not for a cluster of fakes"
    assert next(blocks, None) is None, "an example that is not run here"
