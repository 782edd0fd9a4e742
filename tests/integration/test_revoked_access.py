"""What an administrator has taken away stays away: after a restart, with another cluster.yml, and despite a backup."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import yaml

import raftmq
from raftmq.cli.exit_codes import ExitCode
from raftmq.cli.local_cluster import LocalCluster
from raftmq.client.admin.access_rules import AccessRule
from raftmq.common.auth.sessions import Session, SessionKind, SessionSigner
from raftmq.common.ids import NodeId
from raftmq.config import load
from raftmq.config.certificates import secured_config
from raftmq.errors import Unauthenticated
from raftmq.node.backup.backup_reader import open_backup
from raftmq.server.main import EXIT_REFUSED
from tests.integration.clusters import configuration, end
from tests.integration.workload import until

pytestmark = pytest.mark.integration

NODE = NodeId(1)
PASSWORD = "correct horse battery"
DEFINITIONS = """
topics: {orders: {partitions: 1, queue_groups: {billing: }}, drafts: {partitions: 1}}
exchanges: {events: {type: fanout, bindings: [{topic: orders}]}}
users: {shop: {password_file: password}, audit: {password_file: password}}
acls:
  - {user: shop, allow: [read, write], topics: [orders]}
  - {user: audit, allow: [read], deny: [write], topics: [orders]}
"""


class SecuredNode:
    """A secured cluster of one node, whose files a test may change between starts."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.file = LocalCluster(secured_config(configuration(folder, count=1), folder)).config_file
        self.cluster = LocalCluster(load(self.file), config_file=self.file)
        (folder / "password").write_text(PASSWORD)

    def configure(self, **sections: object) -> None:
        """Replace sections of cluster.yml. None removes one."""
        document = yaml.safe_load(self.file.read_text()) | sections
        self.file.write_text(yaml.safe_dump({key: value for key, value in document.items() if value is not None}))

    async def restart(self) -> None:
        await self.cluster.stop_all()
        self.cluster = LocalCluster(load(self.file), config_file=self.file)
        await self.cluster.start(NODE)

    async def restart_with_definitions(self, text: str) -> None:
        def count() -> int:
            log = self.cluster.log_file(NODE)
            return log.read_text().count("definitions applied") if log.exists() else 0

        async def are_applied() -> bool:
            return count() > before

        before = count()
        (self.folder / "definitions.yml").write_text(text)
        self.configure(definitions="definitions.yml")
        await self.restart()
        await until(are_applied)

    def connect(self, **login: str) -> raftmq.Client:
        return raftmq.connect(self.cluster.bootstrap, tls=self.folder / "certs/admin.pem", **login)

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "raftmq", *arguments]
        return subprocess.run(command, cwd=self.folder, capture_output=True, text=True, check=False)


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[SecuredNode]:
    node = SecuredNode(tmp_path)
    yield node
    await end(node.cluster)


async def test_start_creates_new_definitions_but_none_that_were_deleted(node: SecuredNode) -> None:
    await node.restart_with_definitions(DEFINITIONS)
    async with node.connect() as client:
        await client.users.delete("audit")
        await client.admin.remove_rules([AccessRule("shop", "topic", "orders", allow=["read"])])
        await client.admin.delete_topic("drafts")
        await client.queues.delete_group("orders", "billing")
        await client.exchanges.unbind("events", topic="orders")

    await node.restart_with_definitions(
        DEFINITIONS.replace("[read, write]", "[read, write, alter]").replace("drafts:", "refunds: , drafts:")
    )
    async with node.connect() as client:
        assert await client.users.list() == ("shop",)
        rules = [(rule.user, set(rule.allow), set(rule.deny)) for rule in (await client.admin.list_rules()).rules]
        assert rules == [("audit", set(), {"write"}), ("shop", {"write", "alter"}, set())]
        assert {topic.name for topic in await client.admin.list_topics()} == {"orders", "refunds"}
        assert not await client.queues.list_groups("orders")
        assert [len(exchange.bindings) for exchange in await client.exchanges.list()] == [0]
    assert "created   user audit" in node.run("definitions", "apply", "definitions.yml").stdout


async def test_neither_a_backup_nor_a_file_without_permissions_opens_the_cluster(node: SecuredNode) -> None:
    await node.restart()
    await node.cluster.wait_ready()
    async with node.connect() as client:
        await client.users.add("shop", PASSWORD)
    async with node.connect(user="shop", password=PASSWORD) as client:
        assert await client.users.who_am_i() == "shop"
    backups = (node.folder / f"backup-{number}" for number in range(1_000))
    backup = None

    async def has_backup_that_requires_acls() -> bool:
        nonlocal backup
        directory = next(backups)
        assert node.run("backup", str(directory)).returncode == ExitCode.OK
        backup = open_backup(directory)
        return backup.metadata.image.acl_enforcement.is_required

    await until(has_backup_that_requires_acls)
    signer = SessionSigner(backup.metadata.image.users.secret, backup.manifest.cluster_id)
    with pytest.raises(Unauthenticated, match="does not belong to this cluster"):
        async with node.connect(token=signer.sign(Session(SessionKind.CERTIFICATE, "admin", 0, 2**40))) as client:
            await client.users.who_am_i()

    async def has_exited() -> bool:
        return node.cluster.exit_status(NODE) is not None

    node.configure(permissions=None)
    await node.restart()
    await until(has_exited)
    assert node.cluster.exit_status(NODE) == EXIT_REFUSED
    assert "run 'raftmq acl disable'" in node.cluster.log_tail(NODE)

    copy = LocalCluster(configuration(node.folder / "copy", count=1))
    restore = ("restore", str(backup.directory), "--config", str(copy.config_file))
    assert "pass --disable-acls" in node.run(*restore).stderr
    assert node.run(*restore, "--disable-acls").returncode == ExitCode.OK
    try:
        await copy.start_all()
        await copy.wait_ready()
        async with raftmq.connect(copy.bootstrap, user="shop", password=PASSWORD) as client:
            assert await client.users.who_am_i() == "shop", "the restored cluster has made a new key for sessions"
    finally:
        await end(copy)

    node.configure(permissions={"administrators": ["admin"]})
    await node.restart()
    await node.cluster.wait_ready()
    assert node.run("acl", "disable").returncode == ExitCode.OK
    node.configure(permissions=None)
    await node.restart()
    await node.cluster.wait_ready()
    async with node.connect() as client:
        await client.admin.create_topic("open")
        assert not (await client.admin.list_rules()).are_enforced
