"""Opens the data that each release has stored, and checks that all of it is there and works."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import tarfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import yaml

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.config.loader import load
from tests.integration.clusters import end
from tests.support.integration.released_archives import (
    ADDRESS,
    NODES,
    since_0_1,
    since_0_2,
    since_0_3,
    since_0_4,
    since_0_5,
    since_0_6,
    since_0_7,
    since_0_8,
)
from tests.support.releases import RELEASES

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.filterwarnings("ignore:BlockingConnection is deprecated"),
]

ARCHIVES = Path(__file__).parent / "testdata"


def command(directory: Path, *arguments: str) -> None:
    subprocess.run([sys.executable, "-m", "raftmq", *arguments], cwd=directory, check=True)


@asynccontextmanager
async def running(directory: Path, *, is_secured: bool = False) -> AsyncIterator[None]:
    """Run the nodes whose data is in `directory`. Passwords and access keys count only if `is_secured` is set."""
    document = {"cluster": "released", "nodes": NODES, "limits": {"free_space_bytes": 0}}
    if (directory / "bucket").exists():
        document["limits"]["checkpoint_bytes"] = 262_144
        document["tiered_storage"] = {"url": (directory / "bucket").as_uri(), "segment_bytes": 131_072}
    if is_secured:
        document |= {"tls": {}, "permissions": {"administrators": ["admin"]}}
    file = directory / "cluster.yml"
    file.write_text(yaml.safe_dump(document))
    if is_secured and not (directory / "certs").exists():
        command(directory, "certs", "create")
        (directory / "certs/access.seed").write_text("0" * 64 + "\n")  # the seed of the stored access keys
    cluster = LocalCluster(load(file), config_file=file)
    try:
        await cluster.start_all()
        await cluster.wait_ready()
        yield
        if is_secured:
            command(directory, "acl", "disable")
        await cluster.stop_all()
    finally:
        await end(cluster)


@pytest.mark.parametrize("version", [release.version for release in RELEASES])
async def test_archived_data_of_a_release_is_complete_and_works(version, tmp_path, monkeypatch):
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    minor = int(version.split(".")[1])
    ca = tmp_path / "certs/ca.pem"
    with tarfile.open(ARCHIVES / f"release-{version}.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    if minor >= 5:
        command(tmp_path, "verify", (tmp_path / "points").as_uri(), "--key-file", "points.key")
        async with running(tmp_path), raftmq.connect(ADDRESS) as client:
            for added_in, module in ((8, since_0_8), (7, since_0_7), (6, since_0_6), (5, since_0_5)):
                if minor >= added_in:
                    await module.check(client)
    if minor >= 4:
        command(tmp_path, "verify", "backup")
        async with running(tmp_path, is_secured=True):
            await asyncio.to_thread(since_0_4.check_imported_password, ca)
    async with running(tmp_path), raftmq.connect(ADDRESS) as client:
        if minor >= 4:
            await since_0_4.check(client)
        if minor >= 3:
            keys = await since_0_3.check(client, has_holding_queue=minor >= 5)
        await since_0_1.check(client)
        if minor >= 2:
            await since_0_2.check(client)
    if minor >= 3:
        async with running(tmp_path, is_secured=True):
            await asyncio.to_thread(since_0_3.check_access_keys, keys, ca)
