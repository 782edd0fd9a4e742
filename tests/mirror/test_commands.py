"""``raftmq mirror`` on real nodes: secured sources, and group offsets that move back or cannot be copied."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Collection
from dataclasses import dataclass
from pathlib import Path

import pytest
import pytest_asyncio

from raftmq.cli.local_cluster import LocalCluster
from raftmq.client import connect
from raftmq.client.client import Client
from raftmq.common import rpc_methods
from raftmq.config import load
from raftmq.mirror.destination import Destination
from raftmq.mirror.offset_sync import OffsetCopier
from raftmq.mirror.positions import CommittedOffset
from raftmq.mirror.runner import Mirror, MirrorOptions
from raftmq.mirror.source import SourceGroup, SourceTopic
from raftmq.testing.cluster_launcher import HOST, configuration, running_cluster
from raftmq.testing.sim.pairs.mirror import PREFIX, RenamingSource
from raftmq.v1 import groups_pb2
from tests.integration.clusters import free_ports
from tests.protocols.amqp.client import until
from tests.support.cli.subprocesses import run

pytestmark = [pytest.mark.integration, pytest.mark.asyncio(loop_scope="module")]

SOURCE = """
cluster: old
tls: {{client_certificates: false}}
console: false
permissions: {{administrators: [admin]}}
limits: {{free_space_bytes: 0}}
nodes:
  - {{id: 1, host: 127.0.0.1, client_port: {}, peer_port: {}, http_port: {}, kafka_port: {}, data: n1}}
"""
PROPERTIES = """
security.protocol=SASL_SSL
sasl.mechanism=SCRAM-SHA-256
sasl.username=mirror
sasl.password={password}
ssl.ca.location={roots}
"""
PASSWORD = "the right password"


@dataclass
class Clusters:
    folder: Path
    source: LocalCluster
    client: Client
    """A client of the destination, which is not secured."""
    bootstrap: str

    async def mirror(self, *arguments: str) -> tuple[int | None, str]:
        """Run a mirror command in the destination, and return its exit code and its output as one line."""
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "raftmq", "mirror", *arguments, "--bootstrap", self.bootstrap,
            cwd=self.folder, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT,
        )  # fmt: skip
        try:
            out, _ = await process.communicate()
        finally:
            if process.returncode is None:
                process.kill()
        return process.returncode, " ".join(out.decode().split())

    def source_options(self, kind: str, password: str) -> list[str]:
        roots = self.folder / "old/certs/ca.pem"
        if kind == "kafka":
            (self.folder / "kafka.properties").write_text(PROPERTIES.format(password=password, roots=roots))
            address = f"{HOST}:{self.source.config.nodes[0].kafka_port}"
            return ["--from-kafka", address, "--kafka-config", "kafka.properties"]
        (self.folder / "password").write_text(f"{password}\n")
        login = ["--source-tls", str(roots), "--source-user", "mirror", "--source-password-file", "password"]
        return ["--from-raftmq", self.source.bootstrap, *login]

    async def until_created(self, topic: str, running: asyncio.Task[object]) -> None:
        async def exists() -> bool:
            assert not running.done(), running.result()
            return any(one.name == topic for one in await self.client.admin.list_topics())

        await until(exists)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def clusters(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Clusters]:
    folder = tmp_path_factory.mktemp("mirror")
    for name in ("old", "new"):
        (folder / name).mkdir()
    (file := folder / "old/cluster.yml").write_text(SOURCE.format(*free_ports(4)))
    await run(file.parent, "certs", "create")
    old = LocalCluster(load(file), config_file=file)
    new = LocalCluster(configuration("new", folder / "new", 1))
    async with running_cluster(old), running_cluster(new), connect(new.bootstrap) as client:
        async with connect(old.bootstrap, tls=folder / "old/certs/admin.pem") as admin:
            for topic in ("kafka", "raftmq", "secret"):
                await admin.admin.create_topic(topic, partitions=1)
                async with admin.producer(topic) as producer:
                    await producer.send(b"paid")
                await admin.groups.commit_offsets("billing", {(topic, 0): 1})
        (file.parent / "password").write_text(PASSWORD)
        await run(file.parent, "user", "add", "mirror", "--password-file", "password")
        await run(file.parent, "acl", "allow", "mirror", "read", "--topic", "*")
        await run(file.parent, "acl", "allow", "mirror", "describe", "--group", "*")
        await run(file.parent, "acl", "deny", "mirror", "read", "--topic", "secret")
        await run(file.parent, "acl", "allow", "mirror", "describe", "--topic", "secret")
        yield Clusters(folder, old, client, new.bootstrap)


@pytest.mark.parametrize("kind", ["kafka", "raftmq"])
async def test_mirror_copies_from_a_source_with_tls_and_a_password(clusters: Clusters, kind: str) -> None:
    options = clusters.source_options(kind, PASSWORD)
    running = asyncio.create_task(clusters.mirror("run", kind, "--interval", "0.1", *options))
    await clusters.until_created(kind, running)
    code, out = await clusters.mirror("promote", kind, "--yes")
    assert code == 0, (out, running)
    assert (await running)[0] == 0
    async with clusters.client.consumer(kind, start="earliest", until="high_watermark") as consumer:
        assert [record.value async for record in consumer] == [b"paid"]
    assert (await clusters.client.groups.committed("billing"))[kind, 0].offset == 1


@pytest.mark.parametrize("kind", ["kafka", "raftmq"])
async def test_mirror_command_reports_a_wrong_source_password_as_a_failed_login_without_printing_it(
    clusters: Clusters, kind: str
) -> None:
    code, out = await clusters.mirror("run", kind, *clusters.source_options(kind, "a wrong password"))
    assert code
    assert "cannot log in to the source" in out
    assert "a wrong password" not in out


async def test_denied_kafka_source_access_lists_the_required_permissions(clusters: Clusters) -> None:
    code, out = await clusters.mirror("run", "secret", *clusters.source_options("kafka", PASSWORD))
    assert code
    assert "the source Kafka cluster denies access" in out
    assert "needs Read and DescribeConfigs on the topics" in out


async def test_mirror_copies_a_rewound_group_offset(clusters: Clusters) -> None:
    client = clusters.client
    destination = Destination(clusters.client)
    copy = PREFIX + "events"
    await client.admin.create_topic("events", partitions=1)
    await destination.create(SourceTopic(copy, "a test", 1, {}), 0)
    topic_ids = {copy: (await client.admin.describe_topic(copy)).topic_id}
    copier = OffsetCopier(RenamingSource(client), destination, pytest.fail)
    for offset in (3, 1):
        offsets = [groups_pb2.OffsetToCommit(topic="events", offset=offset)]
        request = groups_pb2.CommitOffsetsRequest(group="replay", offsets=offsets, rewind=True)
        await destination.write(rpc_methods.COMMIT_OFFSETS, request)
        await copier.copy({(copy, 0): 3}, topic_ids)
        assert (await client.groups.committed(PREFIX + "replay"))[copy, 0].offset == offset


class SourceWithInvalidGroup(RenamingSource):
    async def consumer_groups(self, topics: Collection[str]) -> list[SourceGroup]:
        return [SourceGroup("valid only in Kafka: *", False, {(topic, 0): CommittedOffset(0, "") for topic in topics})]


async def test_mirror_promotion_is_refused_without_force_if_a_groups_offsets_were_not_copied(
    clusters: Clusters,
) -> None:
    client = clusters.client
    copy = PREFIX + "orders"
    await client.admin.create_topic("orders", partitions=1)
    mirror = Mirror(SourceWithInvalidGroup(client), client, MirrorOptions([copy], interval_s=0.1), lambda _: None)
    running = asyncio.create_task(mirror.run())
    await clusters.until_created(copy, running)
    code, out = await clusters.mirror("promote", copy, "--yes")
    assert code
    assert "valid only in Kafka: *" in out
    assert "Everything is copied" not in out
    assert (await client.admin.describe_topic(copy)).mirror_source
    assert (await clusters.mirror("promote", copy, "--yes", "--force"))[0] == 0
    await running
