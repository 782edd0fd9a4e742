"""The commands back up real nodes to a bucket, and list, verify, restore and export its restore points."""

from __future__ import annotations

import asyncio
import json
import secrets
import sys
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import duckdb
import pytest
from aiohttp import ClientSession

import raftmq
from raftmq.cli.exit_codes import ExitCode
from raftmq.cli.local_cluster import LocalCluster
from raftmq.testing.seaweedfs import BUCKET, READER_KEY_ID, SeaweedFs
from tests.cli.conftest import Command, raftmq_command
from tests.integration.clusters import free_ports
from tests.integration.workload import until
from tests.support.integration.processes import configuration, started
from tests.support.mirrors import read, write

__all__ = ["raftmq_command"]
pytestmark = pytest.mark.integration

TOPIC = "live~orders"


@pytest.mark.parametrize("kind", ["directory", "s3"])
async def test_point_in_time_restore_and_parquet_export_need_only_the_backup_bucket(
    raftmq_command: Command, tmp_path: Path, request: pytest.FixtureRequest, kind: str
) -> None:
    """The original host runs two processes, and its topic is in a virtual host."""
    url = f"file://{tmp_path}/bucket"
    command = raftmq_command
    if kind == "s3":
        url = f"s3://{BUCKET}/{secrets.token_hex(4)}"
        command = partial(raftmq_command, **request.getfixturevalue("seaweedfs").environment)
    (tmp_path / "key").write_text(secrets.token_hex(32))
    key = ("--key-file", "key")
    points = []
    async with started(configuration(tmp_path / "old", 2, hosts=1)) as old, raftmq.connect(old.bootstrap) as client:
        await client.admin.create_virtual_host("live")
        await client.admin.create_topic(TOPIC, partitions=2)
        for number, value in enumerate((b"first", b"second", b"mistake")):
            await write(client, value, topic=TOPIC, partition=number % 2)
            points.append((await command("backup", url, *key, "--bootstrap", old.bootstrap, "--json")).document)
    listed = (await command("restore", url, "--list", "--json")).document
    assert [(one["point"], one["full"]) for one in listed] == [(one["point"], one is points[0]) for one in points]
    assert (await command("verify", url, *key, "--json")).document["verdict"] == "sound"
    assert (await command("verify", url)).code == ExitCode.USAGE

    at = ("--at", datetime.fromtimestamp((points[1]["ended_ms"] + 1) / 1000, UTC).isoformat(timespec="milliseconds"))
    assert (await command("export", url, TOPIC, "orders.parquet", *key, *at)).code == 0
    with duckdb.connect(config={"autoinstall_known_extensions": False}) as database:
        query = 'SELECT "partition", "offset", decode(value) FROM read_parquet(?)'
        rows = database.execute(query, [str(tmp_path / "orders.parquet")]).fetchall()
    assert rows == [(0, 0, "first"), (1, 0, "second")]

    new = configuration(tmp_path / "new", 1, hosts=1)
    ended = await command("restore", url, *key, *at, "--config", str(LocalCluster(new).config_file), "--json")
    assert ended.document["point"] == points[1]["point"]
    async with started(new) as cluster, raftmq.connect(cluster.bootstrap) as client:
        assert sorted(await read(client, TOPIC)) == [(0, b"first"), (0, b"second")]


async def test_restore_that_excludes_a_topic_keeps_the_rest_of_its_transactions(
    raftmq_command: Command, tmp_path: Path
) -> None:
    url = f"file://{tmp_path}/bucket"
    new = configuration(tmp_path / "new", 1, hosts=1)
    async with started(configuration(tmp_path / "old", 1, hosts=1)) as old, raftmq.connect(old.bootstrap) as client:
        for topic in ("orders", "clicks"):
            await client.admin.create_topic(topic, partitions=1)
        async with client.transaction("shop") as transaction:
            for topic in ("orders", "clicks"):
                await transaction.send(topic, b"value")
        assert (await raftmq_command("backup", url, "--bootstrap", old.bootstrap)).code == 0
    restore = partial(raftmq_command, "restore", url, "--config", str(LocalCluster(new).config_file), "--json")
    assert (await restore("--only", "misspelled")).code == ExitCode.USAGE
    assert (await raftmq_command("restore", str(tmp_path), "--list")).code == ExitCode.USAGE
    assert (await restore("--except", "cl*")).document["excluded"] == ["clicks"]
    async with started(new) as cluster, raftmq.connect(cluster.bootstrap) as client:
        assert [topic.name for topic in await client.admin.list_topics()] == ["orders"]
        assert await read(client, "orders") == [(0, b"value")]


async def test_restore_of_one_topic_includes_the_waiting_messages_of_delayed_exchanges(
    raftmq_command: Command, tmp_path: Path
) -> None:
    url = f"file://{tmp_path}/bucket"
    new = configuration(tmp_path / "new", 1, hosts=1)
    async with started(configuration(tmp_path / "old", 1, hosts=1)) as old, raftmq.connect(old.bootstrap) as client:
        for topic in ("orders", "clicks", "raftmq.delayed"):
            await client.admin.create_topic(topic, partitions=1)
        assert (await raftmq_command("backup", url, "--bootstrap", old.bootstrap)).code == 0
    config = str(LocalCluster(new).config_file)
    restored = await raftmq_command("restore", url, "--config", config, "--json", "--only", "orders")
    assert restored.document["excluded"] == ["clicks"]


async def test_backup_fails_once_if_its_expiry_finds_damage(raftmq_command: Command, tmp_path: Path) -> None:
    bucket = tmp_path / "bucket"
    async with started(configuration(tmp_path / "old", 1, hosts=1)) as old, raftmq.connect(old.bootstrap) as client:
        backup = partial(raftmq_command, "backup", f"file://{bucket}", "--bootstrap", old.bootstrap)
        await client.admin.create_topic("orders", partitions=1)
        await write(client, secrets.token_bytes(50_000), topic="orders", partition=0)
        assert (await backup()).code == 0
        first = set(bucket.rglob("*"))
        assert (await backup("--full")).code == 0
        pack = max((one for one in set(bucket.rglob("*")) - first if one.is_file()), key=lambda one: one.stat().st_size)
        content = bytearray(pack.read_bytes())
        content[len(content) // 2] ^= 1
        pack.write_bytes(content)

        async def expiry_fails() -> bool:
            return (await backup("--keep", "1s")).code == ExitCode.FAILED

        await until(expiry_fails)
        assert all(one.exists() for one in first)
        assert (await backup("--keep", "1s")).code == 0


async def test_continuous_backup_creates_restore_points_and_exposes_their_age_as_a_metric(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "raftmq", "backup", str(tmp_path / "bucket"), "--every", "1s", "--metrics", address,
        "--bootstrap", cluster.bootstrap, "--json", stdout=asyncio.subprocess.PIPE,
    )  # fmt: skip
    assert process.stdout is not None
    try:
        assert [json.loads(await process.stdout.readline())["full"] for _ in range(2)] == [True, False]
        async with ClientSession() as session, session.get(f"http://{address}/metrics") as response:
            samples = dict(line.split() for line in (await response.text()).splitlines() if line[0] != "#")
    finally:
        process.terminate()
        await process.communicate()
    assert 0 <= float(samples["raftmq_backup_restore_point_age_seconds"]) < float("inf")


@pytest.mark.parametrize(
    ("bucket", "variables", "cause"),
    [
        ("misspelled", {}, "the bucket does not exist"),
        (BUCKET, {"AWS_SECRET_ACCESS_KEY": "wrong"}, "check the keys and their permissions"),
        (BUCKET, {"AWS_ACCESS_KEY_ID": READER_KEY_ID}, "check the keys and their permissions"),
    ],
)
async def test_backup_fails_fast_on_a_wrong_bucket_key_or_permission(
    raftmq_command: Command, seaweedfs: SeaweedFs, bucket: str, variables: dict[str, str], cause: str
) -> None:
    ended = await raftmq_command("backup", f"s3://{bucket}/p", "--every", "1m", **seaweedfs.environment | variables)
    assert (ended.code, cause in " ".join(ended.err.split())) == (ExitCode.USAGE, True), ended.err
