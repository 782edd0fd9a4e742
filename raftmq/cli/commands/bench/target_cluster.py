"""Provides the cluster under test: three temporary nodes in a new directory, or a cluster that is already running."""

from __future__ import annotations

import asyncio
import secrets
import shutil
import tempfile
from collections.abc import AsyncIterator, Awaitable, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from raftmq.cli import output
from raftmq.cli.command_runner import DEFAULT_CONFIG, Target
from raftmq.cli.commands.bench.connection import use_tls
from raftmq.cli.commands.bench.load_processes import Load, run_all, run_workers
from raftmq.cli.commands.bench.resource_usage import Usage, watch_processes
from raftmq.cli.commands.bench.result import Check
from raftmq.cli.exit_codes import CommandError, ExitCode
from raftmq.cli.local_cluster import LocalCluster
from raftmq.client import Client, TopicDescription
from raftmq.common.ids import NodeId
from raftmq.config import ClusterConfig, load
from raftmq.config.certificates import secured_config
from raftmq.errors import RaftmqError
from raftmq.testing import cluster_launcher
from raftmq.testing.cluster_launcher import running_cluster

SETTLE_SECONDS = 180.0


class BenchCluster:
    """The cluster under test, with a client and the operations that benchmarks need."""

    def __init__(self, client: Client, addresses: str, nodes: LocalCluster | None, *, own: bool) -> None:
        self.client = client
        self.addresses = addresses
        self.keep = False
        """Whether to keep the logs and data of a temporary cluster for inspection."""
        self.is_own = own
        self._nodes = nodes

    def require_own_cluster(self) -> None:
        """Raise CommandError unless the benchmark started the nodes itself."""
        assert self.own_cluster is not None

    @property
    def own_cluster(self) -> LocalCluster:
        """The nodes that the benchmark started and may kill. Raises CommandError if it uses an existing cluster."""
        if self._nodes is None or not self.is_own:
            raise CommandError(
                "this benchmark kills nodes, so it only runs on a cluster that it starts itself",
                hint="add --cluster",
                code=ExitCode.USAGE,
            )
        return self._nodes

    @property
    def processes(self) -> Mapping[str, int]:
        """Name and pid of each node that runs on this machine."""
        if self._nodes is None:
            return {}
        pids = ((node, self._nodes.pid(node)) for node in self._nodes.nodes)
        return {f"node {node}": pid for node, pid in pids if pid is not None}

    async def run[OutcomeT](
        self, loads: Mapping[str, Load[OutcomeT]], others: Mapping[str, int] | None = None, warm_up: float = 0.0
    ) -> tuple[list[OutcomeT], Sequence[Usage]]:
        """Run each benchmark workload in its own process, and measure resource usage meanwhile.

        Returns their results, and the resource usage of these processes, the nodes and `others` (name and pid). Memory
        growth excludes the first `warm_up` seconds.
        """
        async with run_workers([*loads.values()]) as workers:
            pids = {name: worker.pid for name, worker in zip(loads, workers, strict=True)}
            async with watch_processes({**self.processes, **pids, **(others or {})}, warm_up) as watch:
                outcomes = await run_all(workers)
        return outcomes, watch.usage()

    async def create_topic(self, purpose: str, partitions: int, keep: int = 0) -> TopicDescription:
        """Create a topic with a unique name, and wait for its leaders. Each partition retains `keep` bytes (0: no
        limit)."""
        name = f"bench-{purpose}-{secrets.token_hex(3)}"
        within_ms = int(SETTLE_SECONDS * 1000)
        try:
            await self.client.admin.create_topic(
                name, partitions=partitions, retention_bytes=keep, timeout_ms=within_ms
            )
        except RaftmqError as error:
            if not error.retriable:
                raise  # otherwise the topic may exist and still be electing leaders
        return await self.wait_leaders(name)

    async def wait_leaders(self, topic: str, without: NodeId | None = None) -> TopicDescription:
        """Wait until every partition has a leader other than `without`. Raises CommandError."""

        def all_have_leaders(description: TopicDescription) -> bool:
            return all(p.leader is not None and p.leader != without for p in description.partitions)

        complaint = "has partitions without a leader"
        return await _await_or_fail(
            cluster_launcher.wait_for_topic_state(self.client, topic, all_have_leaders, complaint, SETTLE_SECONDS)
        )

    async def wait_in_sync(self, topic: str) -> TopicDescription:
        """Wait until every replica of every partition is in sync. Raises CommandError."""
        return await _await_or_fail(cluster_launcher.wait_in_sync(self.client, topic, SETTLE_SECONDS))

    async def leaders(self, topic: TopicDescription) -> Mapping[int, str]:
        """Return the address of each partition's leader."""
        addresses = await self.addresses_of_nodes()
        return {p.partition: addresses[p.leader] for p in topic.partitions if p.leader is not None}

    async def addresses_of_nodes(self) -> Mapping[int, str]:
        return {node.node_id: f"{node.host}:{node.port}" for node in await self.client.cluster.nodes()}

    async def drop_topic(self, topic: str) -> None:
        """Delete the topic if the cluster outlives the benchmark."""
        if not self.is_own:
            await self.client.admin.delete_topic(topic)

    async def high_watermarks(self, topic: str) -> dict[int, int]:
        return {bounds.partition: bounds.high_watermark for bounds in await self.client.list_offsets(topic)}

    async def leader_epoch_sum(self, topic: str) -> int:
        """Return the sum of the partitions' leader epochs, which grows with every successful election."""
        return sum(bounds.leader_epoch for bounds in await self.client.list_offsets(topic))

    async def terms(self) -> dict[int, int]:
        """Return the highest term of each Raft group, including those of the controller and the coordinators."""
        terms: dict[int, int] = {}
        for node in await self.client.cluster.nodes():
            for replica in await self.client.cluster.list_replicas(node.node_id):
                terms[replica.group_id] = max(replica.term, terms.get(replica.group_id, 0))
        return terms


async def _await_or_fail(waiting: Awaitable[TopicDescription]) -> TopicDescription:
    try:
        return await waiting
    except TimeoutError as error:
        raise CommandError(str(error)) from error


async def check_record_count(bench: BenchCluster, topic: str, acknowledged: int, unknown: int) -> Check:
    """Check that a new topic holds at least as many records as were acknowledged, and that any extra ones can be
    explained by sends with an unknown outcome.
    """
    stored = sum((await bench.high_watermarks(topic)).values())
    passed = acknowledged <= stored <= acknowledged + unknown
    doubtful = f", {unknown:,} with an unknown outcome" if unknown else ""
    return Check("counted", passed, f"{acknowledged:,} acknowledged{doubtful}; the topic holds {stored:,}")


@asynccontextmanager
async def bench_cluster(target: Target, directory: Path | None, *, tls: bool = False) -> AsyncIterator[BenchCluster]:
    """Yield the cluster of `target` or, if `directory` is given, a temporary cluster in a new subdirectory of it.

    With `tls`, the temporary cluster is secured. It is removed if the block succeeds. Raises CommandError, ConfigError
    or RaftmqError.
    """
    if directory is None:
        with use_tls(target.tls):
            async with target.client() as client:
                # If the configured nodes run on this machine, their resource usage can be measured.
                nodes = None if target.bootstrap else LocalCluster(load(target.config), config_file=target.config)
                yield BenchCluster(client, target.addresses, nodes, own=False)
        return
    folder = await asyncio.to_thread(new_folder, directory)
    config = configuration(target.config, folder)
    if tls:
        config = secured_config(config, folder)
    try:
        with use_tls(config.client_tls):
            async with (
                running_cluster(LocalCluster(config)) as cluster,
                Target(cluster.bootstrap, target.config).client() as client,
            ):
                bench = BenchCluster(client, cluster.bootstrap, cluster, own=True)
                yield bench
    except BaseException:
        output.print_notice(f"logs and data were kept in {folder}")
        raise
    if bench.keep:
        output.print_notice(f"logs and data were kept in {folder}")
    else:
        await asyncio.to_thread(shutil.rmtree, folder)


def new_folder(directory: Path) -> Path:
    directory.mkdir(parents=True, exist_ok=True)
    return Path(tempfile.mkdtemp(prefix="run-", dir=directory)).resolve()


def configuration(pattern: Path, folder: Path) -> ClusterConfig:
    """Configure three nodes on free ports.

    Timeouts and limits come from the configuration file `pattern`, if it exists or the user specified it.
    """
    given = None if pattern == DEFAULT_CONFIG and not pattern.exists() else load(pattern)
    return cluster_launcher.configuration("bench", folder, pattern=given)
