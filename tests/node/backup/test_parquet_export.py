"""An exported topic has the records that a consumer of the restored cluster would see. DuckDB reads the files."""

from __future__ import annotations

import os
from pathlib import Path
from random import Random
from typing import Any

import duckdb
import pytest

from raftmq.client import Client
from raftmq.common import rpc_methods
from raftmq.core.records import kafka_batch
from raftmq.core.records.batch import make_batch
from raftmq.mirror.connection import MirrorConnection
from raftmq.node.backup.backup_reader import open_backup
from raftmq.node.backup.file_format import DamagedBackup, NoBackup, group_file_path
from raftmq.node.backup.job import BackupJob
from raftmq.node.backup.parquet_export import export_topic
from raftmq.node.partition.compaction.policy import CompactionSettings
from raftmq.v1 import broker_pb2, types_pb2
from tests.node.backup.cluster import NOW_MS, TOPIC, back_up, running
from tests.node.backup.transacting import LEDGER, TransactingCluster
from tests.support.backup.backup import produce
from tests.support.backup.bucket import Bucket
from tests.support.mirrors import simulate
from tests.support.replica.folding import settled
from tests.support.replica.trimming import TRIM_INTERVAL

pytestmark = pytest.mark.extended


def query(backup: Path, topic: str, columns: str) -> list[tuple[Any, ...]]:
    file = backup.with_suffix(".parquet")
    done = export_topic(open_backup(backup), topic, file)
    with duckdb.connect(config={"autoinstall_known_extensions": False}) as database:
        rows = database.execute(f"SELECT {columns} FROM read_parquet(?)", [str(file)]).fetchall()
    assert done.records == len(rows)
    return rows


async def test_parquet_export_includes_only_committed_transactions(bucket: Bucket) -> None:
    cluster = TransactingCluster()
    group = LEDGER[0]
    for name, commit, is_marked in (("a", True, True), ("b", False, True), ("c", None, False), ("d", True, False)):
        row = cluster.take_over(name)
        cluster.enlist(name, row, group)
        cluster.write(row, group, name)
        row = row if commit is None else cluster.decide(name, row, commit=commit)
        if is_marked:
            cluster.mark(row, group)
    point = await bucket.take(bucket.process(cluster))
    (topic,) = {
        one.topic.name for one in open_backup(await bucket.download(point)).partitions if one.file.group == group
    }
    assert query(await bucket.download(point, topics=[topic]), topic, '"offset"') == [(0,), (5,)]


async def test_parquet_export_of_a_compacted_topic_has_compacted_and_newer_records(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("raftmq.node.backup.parquet_export.ROW_GROUP_BYTES", 1)
    source = running()
    world = source.world

    def write(key: bytes, value: bytes) -> None:
        answers = world.produce(world.elect(), value, keys=[key])
        assert world.run(5_000, lambda: bool(answers))

    for node in world.nodes.values():
        node.maintenance.compactor.little_ms = 0
    for key, value in ((b"a", b"1"), (b"b", b"2"), (b"a", b"3")):
        write(key, value)
    world.compact(CompactionSettings())
    assert world.run(8 * TRIM_INTERVAL, lambda: settled(world) and world.group(2).compaction_state.segment is not None)
    write(b"b", b"4")
    assert (await back_up(source, tmp_path / "b")).has_bases
    assert query(tmp_path / "b", TOPIC, '"offset", key, value') == [(1, b"b", b"2"), (2, b"a", b"3"), (3, b"b", b"4")]


def test_parquet_export_keeps_headers_nulls_and_timestamps_of_both_batch_formats(tmp_path: Path) -> None:
    headers = [{"name": "é", "value": b"\xff"}, {"name": "empty"}, {"name": "null", "no_value": True}]
    records = types_pb2.RecordSet(
        records=[{"key": b"k", "headers": headers, "timestamp_ms": 1_234}, {"value": b"", "timestamp_ms": 5_678}]
    )
    native = make_batch(records.records)
    kafka = kafka_batch.read_batch(
        b"".join(kafka_batch.encode_stored_batch(types_pb2.StoredBatch(header=native.header), records))
    )
    kafka.header.keeps_nulls = True

    async def fill(client: Client) -> None:
        await client.admin.create_topic(TOPIC, partitions=1)
        for batch in (native, kafka):
            request = broker_pb2.ProduceRequest(topic=TOPIC, partition=0, batch=batch)
            await MirrorConnection(client).write(rpc_methods.PRODUCE, request)
        await BackupJob(client.backups, tmp_path / "b", lambda: NOW_MS).run("old", client.cluster_id)

    simulate(fill)
    found = [{"name": "é", "value": b"\xff"}, {"name": "empty", "value": b""}, {"name": "null", "value": None}]
    expected = [(b"k", None, found, 1_234), (None, b"", [], 5_678)]
    assert query(tmp_path / "b", TOPIC, 'key, value, headers, epoch_ms("timestamp")') == 2 * expected


async def test_parquet_export_of_an_empty_topic_has_no_rows(tmp_path: Path) -> None:
    await back_up(running(), tmp_path / "b")
    assert query(tmp_path / "b", TOPIC, "value") == []


async def test_failed_parquet_export_leaves_no_file(tmp_path: Path) -> None:
    source = running()
    produce(source, Random(1).randbytes(100))
    await back_up(source, tmp_path / "b")
    with pytest.raises(NoBackup):
        query(tmp_path / "b", "unknown", "value")
    file = group_file_path(tmp_path / "b", 1)
    file.write_bytes(file.read_bytes()[:-1])
    with pytest.raises(DamagedBackup):
        query(tmp_path / "b", TOPIC, "value")
    assert os.listdir(tmp_path) == ["b"]
