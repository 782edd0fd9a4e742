"""Runs the ``storage`` section of an experiment: retention, tiered storage, continuous backup and a mirror.

                  ┌──> tiered segments ──> bucket
    the cluster ──┼──> raftmq backup ────> bucket ──> raftmq restore ──> a new node
                  └──> raftmq mirror run ──> a standby node ──> raftmq mirror promote

These three join before the load, so that they meet every fault, and so that the latencies before and after the faults
are those of the same work. If the cluster starts on a release that cannot use the bucket, they join with the upgrade
that raises the cluster version.
"""

from __future__ import annotations

import asyncio
import os
import secrets
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from unittest.mock import patch

import yaml

from raftmq.client import connect
from raftmq.config import ClusterConfig, dump
from raftmq.config.models import TieredStorage
from raftmq.errors import RaftmqError
from raftmq.testing import seaweedfs
from raftmq.testing.chaos.bucket_restore import CliRunner, CommandFailed
from raftmq.testing.chaos.cluster_contents import record_contents
from raftmq.testing.chaos.cluster_monitor import disk_bytes
from raftmq.testing.chaos.cluster_setup import CONFIG_FILE, Settings
from raftmq.testing.chaos.experiment import Experiment
from raftmq.testing.chaos.fault_targets import TOPIC, RunContext
from raftmq.testing.chaos.faults.base import NotAsPlanned
from raftmq.testing.chaos.workload_processes import Workloads
from raftmq.testing.chaos.workloads import bulk
from raftmq.testing.chaos.workloads.shared_state import LoadContext
from raftmq.testing.cluster_launcher import (
    NodeProcesses,
    bootstrap_addresses,
    configuration,
    free_ports,
    running_cluster,
)
from raftmq.testing.history.history import RESTORED, SOURCE, STANDBY

DATA_FOLDERS = ("store/data", f"{STANDBY}/n1", f"{RESTORED}/n1")
"""The large folders of a run, besides those of its nodes."""
LOCAL_BYTES = 64 << 10
"""How much of the main topic stays on the disks. The bulk topic keeps half of its records there."""
SEGMENT_MS = 20_000
CHECKPOINT_BYTES = 1 << 20
"""The checkpoint size of a run that starts on an earlier release. With the default, retention and tiering can leave a
node without a segment file to damage."""
UPLOADED = 0.8
"""The share of the bulk topic's older half that must be in the bucket before the retained data counts as steady."""
FINISH_S, FINISH_BYTES_PER_S = 300, 2 << 20
"""The time limit for copying the cluster's data is a constant, and more for each byte."""
_POLL_S = 1.0
_TIMEOUT_MS = 60_000


def open_bucket(folder: Path, stack: AsyncExitStack) -> str:
    """Return the URL of a bucket that this process and its children can use: in SeaweedFS, or else a directory."""
    if (weed := seaweedfs.find_weed()) is None or find_spec("obstore") is None:
        (folder / "store/data/tiered").mkdir(parents=True)
        return f"file://{folder.resolve()}/store/data"
    store = stack.enter_context(seaweedfs.running_seaweedfs(weed, folder / "store", free_ports(seaweedfs.PORT_COUNT)))
    stack.enter_context(patch.dict(os.environ, store.environment))
    return f"s3://{seaweedfs.BUCKET}"


class StorageFeatures:
    """The steps are `prepare`, `fill`, `on_upgraded` and `finish`. `close` stops whatever they have started."""

    def __init__(
        self,
        experiment: Experiment,
        settings: Settings,
        bucket: str,
        run_context: RunContext,
        load: LoadContext,
        note: Callable[[str], None],
    ) -> None:
        assert experiment.storage is not None
        self._plan = experiment.storage
        self._duration_s = experiment.duration
        self._settings = settings
        self._run_context = run_context
        self._load = load
        self._report_progress = note
        self._topics = [TOPIC, *experiment.dedicated_topic_partitions]
        self._bulk_topic = bulk.BulkTopic(self._plan, load, run_context.nodes)
        self._folder = folder = settings.folder.resolve()
        (folder / "backup.key").write_text(secrets.token_hex(32))
        self._backup_cli = CliRunner(settings.python, folder, {}, ("--key-file", str(folder / "backup.key")))
        self._mirror_cli = CliRunner(settings.python, folder, {})
        self._backup_url = f"{bucket}/backups"
        delay_ms = max(10_000, round(100 * self._duration_s))  # a tenth of the run, so that objects are deleted in it
        self._tiered_storage_config = TieredStorage(
            url=f"{bucket}/tiered", segment_ms=SEGMENT_MS, delete_delay_ms=delay_ms, sweep_interval_ms=delay_ms // 2
        )
        self._running, self._copying = AsyncExitStack(), AsyncExitStack()
        self._standby_cluster: NodeProcesses | None = None
        self._restore_point_count = 0
        """Reset after the last upgrade, because earlier ones do not show that the backup has survived it."""
        self.joins_late = False
        """Whether the cluster started on a release that cannot use the bucket."""
        self.steady = asyncio.Event()
        """Set when the last upgrade, a backup after it and the upload of the fill are over."""

    async def prepare(self) -> None:
        """Restart the new cluster with the object store, unless the previous release is installed without obstore."""
        file = self._folder / CONFIG_FILE
        without_store = file.read_text()
        self.configure()
        try:
            await self._restart_all_nodes()
        except Exception as error:
            if self._settings.previous_release is None:
                raise
            cause = str(error) or type(error).__name__
        else:
            return
        file.write_text(without_store)
        await self._restart_all_nodes()
        self.joins_late = True
        self._report_progress(
            f"the storage features join after the upgrade, as the previous release cannot use buckets: {cause}"
        )

    async def _restart_all_nodes(self) -> None:
        processes = self._run_context.processes
        await asyncio.gather(*map(processes.kill, processes.nodes))
        for node in processes.nodes:
            await processes.start(node)
        await processes.wait_ready()

    async def fill(self, workloads: Workloads) -> None:
        """Fill the disks, let the features copy that, and add the load that replaces the oldest records."""
        self._report_progress(f"fill each node with {self._plan.fill_bytes:,} bytes")
        await self._bulk_topic.fill(self._run_context.admin)
        sizes = await self._disk_sizes()
        self._load.recorder.write("storage", filled_bytes=min(sizes), bucket=self._backup_url.partition(":")[0])
        start = partial(bulk.start, self._plan, self._run_context.nodes, self._bulk_topic.next_value)
        await workloads.add("storage", self._plan.rate, start)
        if not self.joins_late:
            await self._start_features()
            try:
                await asyncio.wait_for(self._wait_for_uploads(), FINISH_S + sum(sizes) / FINISH_BYTES_PER_S)
            except TimeoutError:
                raise NotAsPlanned("the first backup or the upload of the fill did not finish in time") from None

    def configure(self) -> None:
        """Add the object store to cluster.yml. From now on, no node can start with a release that lacks it."""
        file = self._folder / CONFIG_FILE
        section = {"tiered_storage": self._tiered_storage_config.model_dump(exclude_defaults=True)}
        document = yaml.safe_load(file.read_text()) | section
        document["limits"] = {"checkpoint_bytes": CHECKPOINT_BYTES} | document.get("limits", {})
        file.write_text(yaml.safe_dump(document))

    async def on_upgraded(self) -> None:
        """Continue after the upgrade that has raised the cluster version."""
        if self.joins_late:
            await self._start_features()
            self._load.recorder.write("storage", joined_late=True)
        self._restore_point_count = 0
        self._load.start_background_task("steady", self._mark_steady())

    async def _start_features(self) -> None:
        """Turn on tiering, and start the backup and the mirror."""
        for topic, size in ((TOPIC, LOCAL_BYTES), (bulk.TOPIC, self._bulk_topic.retention_bytes // 2)):
            await self._run_context.admin.admin.alter_topic(
                topic, tiered=True, local_retention_bytes=size, timeout_ms=_TIMEOUT_MS
            )
        standby = await self._running.enter_async_context(running_cluster(self._new_cluster(STANDBY)))
        source = bootstrap_addresses(self._run_context.processes)
        every = f"{self._plan.backup_interval_s}s"
        # A second chain begins during the run, and the first one expires. At half the duration, a third full backup
        # would run just when the recovery is measured.
        chains = "--every", every, "--keep", every, "--full-every", f"{max(1, round(0.6 * self._duration_s))}s"
        await self._start_background_command(
            self._backup_cli, "backup", self._backup_url, "--bootstrap", source, *chains
        )
        clusters = "--from-raftmq", source, "--bootstrap", bootstrap_addresses(standby)
        await self._start_background_command(self._mirror_cli, "mirror", "run", "*", "--skip-deleted", *clusters)
        self._standby_cluster = standby
        self._report_progress("tiered storage, the backup and the mirror have joined")

    async def finish(self) -> None:
        """Promote the standby, kill the idle cluster, restore it from the bucket, and record what all three hold."""
        recorder = self._load.recorder
        held = max(self._plan.fill_bytes, *await self._disk_sizes())
        try:
            async with asyncio.timeout(FINISH_S + held / FINISH_BYTES_PER_S):
                await record_contents(self._run_context.admin, SOURCE, self._topics, recorder)
                sizes = [await self._remote_bytes(topic) for topic in (TOPIC, bulk.TOPIC)]
                recorder.write("storage", tiered_bytes=sizes, restore_points=self._restore_point_count)
                if self._standby_cluster is not None:
                    await self._fail_over_and_restore(self._standby_cluster)
        except TimeoutError:
            recorder.write("amiss", message="the promotion and the restore did not finish in time", late=True)
        except (CommandFailed, RaftmqError) as error:
            recorder.write("amiss", message=f"the promotion or the restore failed: {error}")

    async def close(self) -> None:
        async with self._running:
            await self._copying.aclose()

    async def _disk_sizes(self) -> list[int]:
        return [
            await asyncio.to_thread(disk_bytes, self._run_context.data_directory(node))
            for node in self._run_context.nodes
        ]

    async def _fail_over_and_restore(self, standby: NodeProcesses) -> None:
        # The next restore point may have begun under load, but the one after it has everything.
        complete = self._restore_point_count + 2
        self._report_progress("promote the standby")
        await self._mirror_cli.run(
            "mirror", "promote", "*", "--yes", "--wait", "300", "--bootstrap", bootstrap_addresses(standby)
        )
        while self._restore_point_count < complete:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)
        await self._copying.aclose()
        await asyncio.gather(*map(self._run_context.processes.kill, self._run_context.nodes))
        await self._record_and_write_to_copy(standby)
        self._report_progress("restore a new cluster from the bucket")
        restored = self._new_cluster(RESTORED, self._tiered_storage_config)
        places = "--config", str(self._folder / RESTORED / CONFIG_FILE), "--scratch", str(self._folder)
        await self._backup_cli.run("restore", self._backup_url, *places)
        async with running_cluster(restored):
            await self._record_and_write_to_copy(restored)

    async def _record_and_write_to_copy(self, cluster: NodeProcesses) -> None:
        """Record what a copy holds, and write to it. Raises RaftmqError if it is still read-only."""
        async with connect(bootstrap_addresses(cluster)) as client:
            await record_contents(client, cluster.config.cluster, self._topics, self._load.recorder)
            async with client.transaction("successor") as transaction:
                await transaction.send(TOPIC, b"new")

    def _new_cluster(self, name: str, tiered: TieredStorage | None = None) -> NodeProcesses:
        """Configure a cluster of one node, because every further node needs room for another copy of the fill."""
        folder = self._folder / name
        folder.mkdir()
        config: ClusterConfig = configuration(name, folder, 1).model_copy(update={"tiered_storage": tiered})
        (folder / CONFIG_FILE).write_text(dump(config))
        return self._settings.launch(config, config_file=folder / CONFIG_FILE, python=self._settings.python)

    async def _start_background_command(self, commands: CliRunner, *arguments: str) -> None:
        output = await self._copying.enter_async_context(commands.run_in_background(*arguments))
        await self._copying.enter_async_context(
            _cancel_on_exit(asyncio.create_task(self._watch_output(arguments[0], output)))
        )

    async def _watch_output(self, command: str, output: asyncio.StreamReader) -> None:
        """Count the restore points, and report a command that exits, which only the mirror may, once it is promoted."""
        while await output.readline():
            self._restore_point_count += command == "backup"
        if command == "backup" or not self._load.stopping.is_set():
            self._load.recorder.write("amiss", message=f"'raftmq {command}' exited unexpectedly: see {command}.log")

    async def _wait_for_uploads(self) -> None:
        """Wait for a restore point, and for the upload of the fill."""
        older_half = len(self._run_context.nodes) * self._bulk_topic.retention_bytes / 2
        while not self._restore_point_count or await self._remote_bytes(bulk.TOPIC) < UPLOADED * older_half:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)

    async def _mark_steady(self) -> None:
        await self._wait_for_uploads()
        self._load.recorder.write("steady")
        self._report_progress("the retained data is steady")
        self.steady.set()

    async def _remote_bytes(self, topic: str) -> int:
        while True:
            with suppress(RaftmqError):
                if (size := await self._run_context.admin.monitoring.topic_size(topic)) is not None:
                    return size.remote_bytes
            await asyncio.sleep(_POLL_S)


@asynccontextmanager
async def _cancel_on_exit(task: asyncio.Task[None]) -> AsyncIterator[None]:
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])
