"""The examples of the page "Python services" run, and type checkers follow a value's type."""

from __future__ import annotations

import asyncio
import re
import subprocess
import sys
import threading
from functools import partial, partialmethod
from pathlib import Path
from types import ModuleType

import pytest

from raftmq.blocking import BlockingClient

pytestmark = pytest.mark.extended

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/build/services.md").read_text()
EXAMPLES = "\n\n".join(re.findall(r"^```python\n(.*?)^```", PAGE, re.DOTALL | re.MULTILINE))

# In strict mode, an `ignore` on a line without that error is an error itself.
TYPE_CHECKS = """
from typing import assert_type

async def asynchronous(client: raftmq.Client) -> None:
    assert_type((await anext(client.queue("t", "g"))).value, bytes | None)
    assert_type((await anext(client.queue("t", "g", value=Order))).value, Order)
    assert_type((await anext(client.consumer("t", start=0))).value, bytes | None)
    assert_type((await anext(client.consumer("t", group="g", value=Order | None))).value, Order | None)
    assert_type((await anext(client.consumer("t", start=0, value=str).batches())).records[0].value, str)
    assert_type((await client.request("", topic="t", reply=list[int])).value, list[int])
    await client.producer("t").send(Order("a", 1))
    await client.producer("t").send(object())  # type: ignore[arg-type]
    await client.send_once("t", [raftmq.NewRecord({"a": [1]}), raftmq.NewRecord(True)])
    await client.producer("t", value=Order).send(b"{}")
    await client.producer("t", value=Order).send_batch([raftmq.NewRecord(b"{}")])
    await client.producer("t", value=Order).send("a")  # type: ignore[arg-type]
    await client.producer("t", value=Order).send_batch([raftmq.NewRecord("a")])  # type: ignore[arg-type]
    client.consumer("t", group="g", value=str).handled_by(count)  # type: ignore[arg-type]

def blocking(client: BlockingClient) -> None:
    assert_type(next(client.queue("t", "g")).value, bytes | None)
    assert_type(next(client.queue("t", "g", value=Order)).value, Order)
    assert_type(next(client.consumer("t", start=0, value=Order)).value, Order)
    assert_type(next(client.consumer("t", group="g", value=Order)).value, Order)
    assert_type(client.request("", topic="t").value, bytes | None)
    client.producer("t", value=Order).post("a")  # type: ignore[arg-type]
    client.producer("t", value=Order).send("a")  # type: ignore[arg-type]
    client.producer("t", value=Order).send(b"{}")
    client.producer("t", linger=1)  # type: ignore[call-arg]
    client.queue("t", "g", value=str).handled_by(pack)  # type: ignore[arg-type]
"""


def test_type_checker_follows_the_type_of_a_value(tmp_path: Path) -> None:
    pytest.importorskip("mypy")
    (tmp_path / "user.py").write_text(EXAMPLES + TYPE_CHECKS)
    command = [
        sys.executable,
        "-m",
        "mypy",
        "--follow-imports",
        "silent",
        "--cache-dir",
        tmp_path,
        tmp_path / "user.py",
    ]
    checked = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert checked.returncode == 0, checked.stdout + checked.stderr


async def test_examples_run(cluster, monkeypatch, capsys) -> None:
    page = ModuleType("page")
    monkeypatch.setitem(sys.modules, "page", page)
    monkeypatch.setenv("RAFTMQ_BOOTSTRAP", cluster.addresses)
    monkeypatch.delenv("RAFTMQ_TLS", raising=False)
    serve = BlockingClient.serve

    def serve_on_any_thread(client, *jobs, **options):
        serve(client, *jobs, **{"stop": threading.Event(), "until": "empty", **options})

    monkeypatch.setattr(BlockingClient, "serve", serve_on_any_thread)
    monkeypatch.setattr(BlockingClient, "ping", partialmethod(BlockingClient.ping, timeout_ms=120_000))
    exec(compile(EXAMPLES.replace("seconds=10", "seconds=120"), "services.md", "exec"), vars(page))
    for topic in ("charges", "bills"):
        cluster.create(topic)

    def use(client):
        order = page.Order("b", 500)
        page.test_small_orders_are_approved()
        page.test_free_orders_are_not_packed(None)
        assert (page.health_status(), page.checkout_status(order)) == (200, 202)
        page.main()
        for row in [page.outbox_row(page.Order("c", 1)) for _ in range(2)]:
            page.relay(client, [row])
            page.relay(client, [row])
        page.run_packing(client)
        client.serve(
            client.queue("orders", "billing", value=page.Order).handled_by(partial(page.bill, client)),
            client.queue("orders", "paying", value=page.Order).handled_by(lambda one: page.charge(client, one.value)),
            client.queue("charges", "bank", value=page.Order).handled_by(page.approve),
        )
        page.place(client, order)

    try:
        await asyncio.to_thread(use, page.shared_client())
    finally:
        await asyncio.to_thread(page.shared_client().close)
    output = capsys.readouterr().out
    assert re.findall("packing", output) == ["packing"] * 3
    assert len(cluster.topics["bills"][0].values()) == 4
    assert cluster.topics["charges.replies"][0].values() == [b"approved"] * 3
