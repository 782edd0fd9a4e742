"""Definitions files carry the kinds of state that the catalog declares for their format, and no others."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import yaml

from raftmq.cli.local_cluster import LocalCluster
from raftmq.client import connect
from raftmq.client.client import Client
from raftmq.common import rpc_methods
from raftmq.mirror.connection import MirrorConnection
from raftmq.mirror.findings import Kind
from raftmq.mirror.raftmq_source import RaftmqSource
from raftmq.mirror.state_catalog import STATES, FileFormat
from raftmq.server.definitions.file_schema import Definitions
from raftmq.testing.cluster_launcher import configuration, running_cluster
from raftmq.v1 import access_pb2, admin_pb2
from tests.support.cli.subprocesses import run

pytestmark = pytest.mark.integration

FILE = {
    "vhosts": {"live": {"default_queue_type": "quorum"}},
    "queues": {"emails": {"arguments": {"x-message-ttl": 60_000, "x-queue-type": "quorum"}}},
    "topics": {"orders": {"settings": {"retention": "30d"}, "queue_groups": {"packing": {"attempts_max": 5}}}},
    "exchanges": {"events": {"type": "topic", "bindings": [{"queue": "emails", "routing_key": "#"}]}},
    "users": {"billing": {"password_file": "password"}},
    "acls": [{"user": "billing", "allow": ["write"], "exchanges": ["events"]}],
}
State = dict[Kind, dict[Any, Any]]


@asynccontextmanager
async def node(folder: Path) -> AsyncIterator[tuple[LocalCluster, Client]]:
    cluster = LocalCluster(configuration(folder.name, folder, 1))
    async with running_cluster(cluster), connect(cluster.bootstrap) as client:
        yield cluster, client


async def read(client: Client) -> State:
    """Read every kind of state that exists without records."""
    found = {one.kind: await one.definition.export(MirrorConnection(client)) for one in STATES if one.definition}
    del found[Kind.VIRTUAL_HOSTS]["/"]
    for exchange in found[Kind.EXCHANGES].values():
        exchange.label = ""  # only an AMQP declaration sets it
    source = RaftmqSource(client)
    topics = await source.topics(lambda _: True)
    return found | {
        Kind.TOPICS: {topic.name: topic.partitions for topic in topics},
        Kind.SETTINGS: {topic.name: topic.settings for topic in topics},
        Kind.QUEUE_GROUPS: {topic.name: topic.queue_groups for topic in topics if topic.queue_groups},
        Kind.OFFSETS: {group.name: group.commits for group in await source.consumer_groups(["emails"])},
    }


async def add_other_kinds(client: Client) -> None:
    await client.policies.set("limit", "^emails$", {"max-length": 10})
    await client.groups.commit_offsets("audit", {("emails", 0): 0})
    quota = admin_pb2.SetQuotaRequest(quota={"client_id": "shop", "requests_per_s": 5})
    await MirrorConnection(client).write(rpc_methods.SET_QUOTA, quota)
    key = access_pb2.CreateAccessKeyRequest(
        copy={"key_id": "RMQK" + "A" * 16, "user": "u", "seed_fingerprint": "0" * 16}
    )
    await MirrorConnection(client).write(rpc_methods.CREATE_ACCESS_KEY, key)


def declared(file_format: FileFormat) -> set[Kind]:
    return {state.kind for state in STATES if file_format in state.files}


async def test_definitions_apply_and_rabbitmq_export_import_each_transfer_exactly_the_declared_resources(
    tmp_path: Path,
) -> None:
    for name in ("east", "west"):
        (tmp_path / name).mkdir()
    assert FILE.keys() == Definitions.model_fields.keys(), "use the new key here, and declare its kind in the catalog"
    (tmp_path / "password").write_text("a long password")
    (tmp_path / "definitions.yml").write_text(yaml.safe_dump(FILE))
    async with node(tmp_path / "east") as (east, source), node(tmp_path / "west") as (west, copy):
        await run(tmp_path, "definitions", "apply", "definitions.yml", "--bootstrap", east.bootstrap)
        assert {kind for kind, items in (await read(source)).items() if items} == declared(FileFormat.RAFTMQ)

        await source.admin.delete_topic("orders")  # RabbitMQ's format has only AMQP queues
        await add_other_kinds(source)
        url = f"http://127.0.0.1:{east.config.nodes[0].http_port}/api/definitions"
        async with aiohttp.request("GET", url, raise_for_status=True) as response:
            (tmp_path / "export.json").write_bytes(await response.read())
        await run(tmp_path, "rabbitmq", "import", "export.json", "--bootstrap", west.bootstrap)
        exported, imported = await asyncio.gather(read(source), read(copy))
    assert all(exported.values()), "give the source an item of every kind"
    carried = declared(FileFormat.RABBITMQ_EXPORT)
    assert {kind: items for kind, items in imported.items() if items} == {kind: exported[kind] for kind in carried}
