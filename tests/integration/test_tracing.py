"""Tracing on three real nodes: across retries and dead-lettering, and in the manual's example."""

from __future__ import annotations

import asyncio
import json
import re
import sys
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("opentelemetry.sdk", reason="it is in the extra test")
from opentelemetry import trace

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.client.queues.message import QueueMessage
from tests.support.client.tracing import Spans, name, parent, spans

__all__ = ["spans"]
pytestmark = pytest.mark.integration

MANUAL = Path(__file__).parents[2] / "docs" / "build/python.md"


async def test_message_keeps_its_trace_through_retries_and_dead_lettering(cluster: LocalCluster, spans: Spans) -> None:
    async def fail(message: QueueMessage) -> None:
        raise ValueError("no such customer")

    async with raftmq.connect(cluster.bootstrap) as client:
        for topic in ("traced", "letters"):
            await client.admin.create_topic(topic, partitions=1)
        rules = raftmq.QueueSettings(attempts_max=2, backoff_first_ms=1, dead_letter_topic="letters")
        await client.queues.set_group("traced", "billing", rules)
        async with client.producer("traced", compression="zstd") as producer:
            with spans.tracer.start_as_current_span("checkout") as checkout:
                await producer.send(b"a book")
        async with client.queue("traced", "billing") as worker, client.consumer("letters", start=0) as letters:
            working = asyncio.create_task(worker.run(fail))
            letter = await anext(letters)
            working.cancel()
            await asyncio.wait({working})

        def clerk() -> str:
            """Works on the letter in a thread of the program."""
            with (
                raftmq.blocking.connect(cluster.bootstrap) as blocking,
                blocking.queue("letters", "clerks") as worker,
                next(iter(worker)),
            ):
                return name(trace.get_current_span())

        assert (await asyncio.to_thread(clerk))[:32] == name(checkout)[:32]
        async with client.consumer("letters", group="archive", start="earliest") as member:
            assert (await anext(member)).value == b"a book"
    attempts = spans.named("process traced")
    assert len(attempts) == 2
    assert {name(span)[:32] for span in attempts} == {name(checkout)[:32]}
    assert parent(letter.headers) == name(spans.one("send traced"))
    assert [span.attributes.get("messaging.consumer.group.name") for span in spans.named("receive letters")] == [
        None, "clerks", "archive",
    ]  # fmt: skip


def printed(text: str) -> dict[str, Any]:
    """The spans that OpenTelemetry has printed, by name."""
    found = {}
    at = 0
    decoder = json.JSONDecoder()
    while at < len(text):
        span, end = decoder.raw_decode(text, at)
        found[span["name"]] = span
        at = end + 1
    return found


async def test_documented_tracing_example_prints_nested_spans(cluster: LocalCluster) -> None:
    [section] = re.findall(r"^## Traces\n(.*?)^## ", MANUAL.read_text(), re.DOTALL | re.MULTILINE)
    [program] = re.findall(r"```python\n(.*?)```", section, re.DOTALL)
    program = program.replace("127.0.0.1:9401", cluster.bootstrap)
    run = await asyncio.create_subprocess_exec(sys.executable, "-c", program, stdout=asyncio.subprocess.PIPE)
    output, _ = await run.communicate()
    assert run.returncode == 0
    found = printed(output.decode())
    ids = {kind: span["context"]["span_id"] for kind, span in found.items()}
    assert [found[kind]["parent_id"] for kind in ("checkout", "send books", "process books")] == [
        None, ids["checkout"], ids["send books"],
    ]  # fmt: skip
