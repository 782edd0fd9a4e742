"""Three nodes are backed up under load, and restored one by one as three new nodes."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path

import pytest

import raftmq
from raftmq import config
from raftmq.cli.local_cluster import LocalCluster
from raftmq.client import Client
from tests.integration.clusters import configuration, end
from tests.support.integration.backups import command

pytestmark = pytest.mark.integration

TOPIC = "jobs"
GROUP = "packers"
FAR_AHEAD_MS = 4_102_444_800_000


async def fill(client: Client) -> None:
    """Create acknowledged, parked, scheduled and ready messages, committed offsets, a message id, a transaction, an
    exchange and a quota."""
    await client.admin.create_topic("letters", partitions=1)
    await client.admin.create_topic(TOPIC, partitions=1)
    settings = raftmq.QueueSettings(dead_letter_topic="letters", lease_ms=600_000)
    await client.queues.set_group(TOPIC, GROUP, settings)
    async with client.producer(TOPIC) as producer:
        for number in range(6):
            await producer.send(b"%d" % number)
        await producer.send(b"later", deliver_at_ms=FAR_AHEAD_MS)
    await client.send_once(TOPIC, [raftmq.NewRecord(b"once")], message_id="only-once")
    async with client.queue(TOPIC, GROUP, prefetch=1) as worker:
        verdicts = ["ack", "ack", "park"]
        async for message in worker:
            if verdicts.pop(0) == "ack":
                await message.ack()
            else:
                await message.park("broken")
            if not verdicts:
                break
    await client.groups.commit_offsets("billing", {(TOPIC, 0): 5})
    await client.admin.create_topic("ledger", partitions=1, amqp_settings="kept", unused_ms=86_400_000)
    async with client.transaction("booking") as transaction:
        await transaction.send("ledger", b"booked")
    await client.exchanges.declare("events", "fanout", label="one")
    await client.exchanges.bind("events", topic=TOPIC, label="another")
    await client.admin.set_quota("reports", fetch_bytes_per_s=1_000_000)


async def check_restored_state(client: Client, acknowledged: int) -> None:
    """Check that everything from the backup is present, and that clients continue where they stopped."""
    async with client.consumer("live", start="earliest", until="high_watermark") as consumer:
        values = [int(record.value or b"") async for record in consumer]
    assert values == list(range(len(values)))
    assert len(values) >= acknowledged
    [again] = await client.send_once(TOPIC, [raftmq.NewRecord(b"once")], message_id="only-once")
    assert again.duplicate
    _, [counts] = await client.queues.describe_group(TOPIC, GROUP)
    assert (counts.acked, counts.parked) == (2, 1)
    committed = await client.groups.committed("billing")
    assert {partition: one.offset for partition, one in committed.items()} == {(TOPIC, 0): 5}
    left = set()
    async with asyncio.timeout(120), client.queue(TOPIC, GROUP) as worker:
        async for message in worker:
            await message.ack()
            left.add(message.value)
            if len(left) == 4:
                break
    assert left == {b"3", b"4", b"5", b"once"}, "what was done or parked does not come again"
    async with client.transaction("booking") as transaction:
        await transaction.send("ledger", b"booked later")
    async with client.consumer("ledger", start="earliest", until="high_watermark") as consumer:
        assert [record.value async for record in consumer] == [b"booked", b"booked later"]
    (exchange,) = await client.exchanges.list()
    assert (exchange.name, exchange.label, exchange.bindings[0].label) == ("events", "one", "another")
    ledger = await client.admin.describe_topic("ledger")
    assert (ledger.amqp_settings, ledger.unused_ms) == ("kept", 86_400_000)
    assert [quota.client_id for quota in await client.admin.list_quotas()] == ["reports"]
    async with client.producer("live") as producer:
        assert (await producer.send(b"new")).offset == len(values)


async def test_backup_taken_under_load_restores_into_a_new_cluster(cluster: LocalCluster, tmp_path: Path) -> None:
    backup = str(tmp_path / "backup")
    async with raftmq.connect(cluster.bootstrap) as client:
        await fill(client)
        await client.admin.create_topic("live", partitions=1)
        acknowledged, is_over, is_busy = 0, False, asyncio.Event()

        async def produce() -> None:
            nonlocal acknowledged
            async with client.producer("live") as producer:
                while not is_over:
                    await producer.send(b"%d" % acknowledged)
                    acknowledged += 1
                    if acknowledged == 20:
                        is_busy.set()

        producing = asyncio.create_task(produce())
        await is_busy.wait()
        before = acknowledged
        with suppress(InterruptedError):
            async with client.transaction("half") as transaction:
                await (await transaction.send("ledger", b"half"))
                code, report = await command("backup", backup, "--bootstrap", cluster.bootstrap)
                raise InterruptedError
        assert (code, "live" in report["topics"]) == (0, True)
        is_over = True
        await producing
    assert (await command("verify", backup))[0] == 0

    new = configuration(tmp_path)
    file = tmp_path / "cluster.yml"
    file.write_text(config.dump(new))
    code, report = await command("restore", backup, "--config", str(file), "--node", "1")
    assert code == 0
    for node in ("2", "3"):
        same = ("--node", node, "--restore-id", report["restore_id"])
        code, other = await command("restore", backup, "--config", str(file), *same)
        assert (code, other["cluster_id"]) == (0, report["cluster_id"])
    assert (await command("verify", str(tmp_path / "n1")))[0] == 0
    restored = LocalCluster(new)
    try:
        await restored.start_all()
        await restored.wait_ready()
        async with raftmq.connect(restored.bootstrap) as client:
            assert client.cluster_id == report["cluster_id"]
            await check_restored_state(client, before)
    finally:
        await end(restored)
