"""``raftmq bench scale`` measures the costs of a node that must not grow with the amount of its data.

It runs single nodes of its own with default settings, in these parts:

- ``writes`` fills a topic with incompressible 4 KB records to 1 GB, and then to 10 GB. For the last 500 MB before each
  size, it divides the bytes that the process wrote to the disk by the payload. Both readings are taken after the node
  has written nothing for 30 s, so deferred writes count.
- ``deletion`` deletes that topic, and reports the disk use of the data directory after at most a minute.
- ``retention`` passes 2 GB through a topic that retains 100 MB, while another topic keeps one record per 8 MB. It
  reports the disk use after at most a minute.
- ``entries`` writes 20 million log entries of one record each straight into the stopped node's store, as copies of an
  entry that the node wrote. The node is started once to apply them.
- ``dead-letters`` and ``ids`` add a million of each through the API, and report the growth of resident memory, both in
  the running node and after a restart.
- ``backup`` runs ``raftmq backup`` on the node that holds the entries, dead letters and ids.

The start is measured after SIGKILL of the idle node that holds all three kinds of state, with a warm page cache. It
lasts from the launch of the process until the node serves every partition, and is compared with the empty node.

A freeze is the CPU time that the node uses while one request for ``/healthz`` waits. Requests are 10 ms apart, which is
also the resolution. They run during the backup and the deletions, and during the start from its first answer on, so the
opening of RocksDB does not count.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import pairwise
from pathlib import Path
from typing import Annotated

import typer

from raftmq.cli import output
from raftmq.cli.command_runner import JsonOption, run
from raftmq.cli.commands.bench import bulk_data
from raftmq.cli.commands.bench.bulk_data import RECORD_BYTES, append, large_batches
from raftmq.cli.commands.bench.harness import DIRECTORY
from raftmq.cli.commands.bench.result import MEGABYTE, Baseline, Check, Figure, Result
from raftmq.cli.commands.bench.watched_node import NODE, StartupCost, WatchedNode, watched_node
from raftmq.cli.duration_options import duration_option
from raftmq.cli.exit_codes import ExitCode
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import GroupId
from raftmq.settings import QueueSettings

PARTITIONS = 3
VOLUMES_MEGABYTES = (1000, 10_000)
IDS_MAX = 1_000_000
"""The most deduplication ids that a partition remembers."""
IDS_KEPT_MS = 3_600_000
WINDOW_SET_SECONDS = 2.0
"""A new partition has the default deduplication window until its leader has logged the configured one."""
RETAINED_SHARE = 20
"""The busy topic retains one part in this many of what passes through it."""
QUIET_RECORD_EVERY_BYTES = 8 * MEGABYTE
GROUP = "work"


class BenchmarkPart(StrEnum):
    WRITES = "writes"
    DELETION = "deletion"
    RETENTION = "retention"
    ENTRIES = "entries"
    DEAD_LETTERS = "dead-letters"
    IDS = "ids"
    BACKUP = "backup"


@frozen
class DataSizes:
    """The amounts of data for one run. `volumes` are in bytes and ascending, and `churn` is in bytes."""

    volumes: tuple[int, ...]
    churn: int
    entries: int
    dead_letters: int
    ids: int


def scale(
    parts: Annotated[
        list[BenchmarkPart] | None, typer.Option("--part", help="Run only this part. Repeat the option to run several.")
    ] = None,
    volumes: Annotated[
        list[int] | None,
        typer.Option(
            "--volume",
            min=1,
            metavar="MB",
            help="Measure the bytes written when the node holds this many megabytes. Repeat the option for several "
            "sizes; the default is 1000 and 10000. The largest is also the size of the deleted topic.",
        ),
    ] = None,
    churn: Annotated[
        int, typer.Option(min=1, metavar="MB", help="Megabytes that pass through the topic with a retention limit.")
    ] = 2000,
    entries: Annotated[int, typer.Option(min=PARTITIONS, help="Number of log entries to start with.")] = 20_000_000,
    dead_letters: Annotated[int, typer.Option(min=1, help="Number of dead letters to start with.")] = 1_000_000,
    ids: Annotated[int, typer.Option(min=1, max=IDS_MAX, help="Number of deduplication ids to start with.")] = IDS_MAX,
    quiet_ms: Annotated[
        int, duration_option("--quiet-for", "How long the node must write nothing to count as settled.", low=100)
    ] = 30_000,
    wait_ms: Annotated[
        int, duration_option("--wait", "How long to wait for disk space to be freed.", low=100)
    ] = 60_000,
    directory: Annotated[
        Path, typer.Option("--directory", metavar="DIR", help="The directory for the data of the temporary nodes.")
    ] = DIRECTORY,
    as_json: JsonOption = False,
) -> None:
    """Measure disk writes, disk use, start time, freezes and memory on a temporary node that holds much data.

    With the default sizes, this takes 30 to 90 minutes and needs 25 GB of free disk space.
    """
    in_bytes = tuple(sorted({volume * MEGABYTE for volume in volumes or VOLUMES_MEGABYTES}))
    sizes = DataSizes(in_bytes, churn * MEGABYTE, entries, dead_letters, ids)

    async def command() -> None:
        result = await ScaleRun(parts or [*BenchmarkPart], sizes, directory, quiet_ms / 1000, wait_ms / 1000).measure()
        if as_json:
            output.show_json(result.as_json())
        else:
            output.show(result.render())
        if not result.passed:
            raise typer.Exit(ExitCode.FAILED)

    run(command)


@dataclass
class ScaleRun:
    """One run of the benchmark. Records, retention and state are each measured on a new node."""

    parts: Collection[BenchmarkPart]
    sizes: DataSizes
    directory: Path
    quiet_seconds: float
    wait_seconds: float
    _figures: list[Figure] = field(default_factory=list)
    _checks: list[Check] = field(default_factory=list)
    _settings: list[str] = field(default_factory=list)
    _records: dict[str, int] = field(default_factory=dict)
    """The topics of the node whose start is measured, each with its number of records."""

    async def measure(self) -> Result:
        for parts, measure in (
            ({BenchmarkPart.WRITES, BenchmarkPart.DELETION}, self._measure_records_on_disk),
            ({BenchmarkPart.RETENTION}, self._measure_retention),
            (
                {BenchmarkPart.ENTRIES, BenchmarkPart.DEAD_LETTERS, BenchmarkPart.IDS, BenchmarkPart.BACKUP},
                self._measure_state,
            ),
        ):
            if not parts.isdisjoint(self.parts):
                async with watched_node(self.directory, self.quiet_seconds) as node:
                    await measure(node)
        return Result("scale", ", ".join(["one node", *self._settings]), self._figures, checks=self._checks)

    def _report_figure(self, name: str, value: float, unit: str, floor: Baseline | None = None) -> None:
        """Add a figure, and print it at once, because a run takes long."""
        self._figures.append(figure := Figure(name, value, unit, floor))
        output.print_notice(f"{name}: {figure}")

    def _add_count_check(self, name: str, actual: int, expected: int) -> None:
        self._checks.append(Check(name, actual == expected, f"found {actual:,} of {expected:,}"))

    # -- the disk ----------------------------------------------------------------------------------------------------

    async def _measure_records_on_disk(self, node: WatchedNode) -> None:
        """Fill a topic to each volume, measuring the same amount of writes just below each, and then delete it."""
        volumes = self.sizes.volumes
        topic = "records"
        held = 0
        self._settings.append(f"{_format_megabytes(volumes[-1])} in records of {RECORD_BYTES:,} B")
        await node.client.admin.create_topic(topic, partitions=PARTITIONS)
        steps = (later - earlier for earlier, later in pairwise(volumes))
        window = min([volumes[0] // 2, *steps])
        for volume in volumes if BenchmarkPart.WRITES in self.parts else ():
            await append(node.client, topic, large_batches(volume - window - held), PARTITIONS)
            before = await node.settle()
            await append(node.client, topic, large_batches(window), PARTITIONS)
            written = (await node.settle()).written_bytes - before.written_bytes
            held = volume
            self._report_figure(f"bytes written per payload byte at {_format_megabytes(volume)}", written / window, "")
        await append(node.client, topic, large_batches(volumes[-1] - held), PARTITIONS)
        self._add_count_check("records", await _count(node, topic), volumes[-1] // RECORD_BYTES)
        if BenchmarkPart.DELETION in self.parts:
            self._report_figure("disk use before the topic is deleted", node.disk_bytes() / MEGABYTE, "MB")
            async with node.watch_for_freezes() as freezes:
                await node.client.admin.delete_topic(topic)
                used = await self._disk_use(node, retained=0)
            self._report_figure("disk use after the topic is deleted", used / MEGABYTE, "MB")
            self._report_figure(
                "disk reserve, in addition to the disk use", node.disk_bytes(reserve=True) / MEGABYTE, "MB"
            )
            self._report_figure("longest freeze while the topic is deleted", freezes.longest_seconds * 1000, "ms")

    async def _measure_retention(self, node: WatchedNode) -> None:
        """Pass records through a topic with a retention limit, while a quiet topic keeps a record now and then."""
        churn = self.sizes.churn
        client = node.client
        retained = churn // RETAINED_SHARE
        self._settings.append(f"{_format_megabytes(churn)} through a topic that retains {_format_megabytes(retained)}")
        await client.admin.create_topic("busy", partitions=1, retention_bytes=retained)
        await client.admin.create_topic("quiet", partitions=1)
        rounds = range(0, churn, QUIET_RECORD_EVERY_BYTES)
        for passed in rounds:
            await append(client, "busy", large_batches(min(QUIET_RECORD_EVERY_BYTES, churn - passed)))
            await append(client, "quiet", large_batches(RECORD_BYTES))
        floor = Baseline("the retention limit", retained / MEGABYTE)
        self._report_figure("disk use after retention", await self._disk_use(node, retained) / MEGABYTE, "MB", floor)
        self._add_count_check("records of the busy topic", await _count(node, "busy"), churn // RECORD_BYTES)
        self._add_count_check("records of the quiet topic", await _count(node, "quiet"), len(rounds))

    async def _disk_use(self, node: WatchedNode, retained: int) -> int:
        """Return the node's disk use after the allowed wait, or as soon as it exceeds `retained` bytes by little."""
        deadline = time.monotonic() + self.wait_seconds
        while True:
            await asyncio.sleep(min(1.0, self.wait_seconds))
            used = await asyncio.to_thread(node.disk_bytes)
            if used <= retained * 1.2 + 10 * MEGABYTE or time.monotonic() >= deadline:
                return used

    # -- starts, memory and freezes ----------------------------------------------------------------------------------

    async def _measure_state(self, node: WatchedNode) -> None:
        """Add each kind of state in turn, and then restart the node, back it up and delete the state."""
        await self._restart(node)  # this fills the page cache, as it is filled for the later starts
        empty = latest = await self._restart(node)
        if BenchmarkPart.ENTRIES in self.parts:
            await self._add_log_entries(node)
            latest = await self._restart(node)
        for part, name, add in (
            (BenchmarkPart.DEAD_LETTERS, f"{self.sizes.dead_letters:,} dead letters", self._add_dead_letters),
            (BenchmarkPart.IDS, f"{self.sizes.ids:,} deduplication ids", self._add_message_ids),
        ):
            if part in self.parts:
                self._settings.append(name)
                latest = await self._measure_memory_of(node, name, add)
        for name, value, baseline in (
            ("CPU time of a start", latest.cpu_seconds, empty.cpu_seconds),
            ("time until a started node serves all its data", latest.seconds, empty.seconds),
            ("time until a started node answers /healthz", latest.healthy_seconds, empty.healthy_seconds),
        ):
            self._report_figure(name, value, "s", Baseline("an empty node", baseline))
        floor = Baseline("an empty node", empty.freeze_seconds * 1000)
        self._report_figure("longest freeze during a start", latest.freeze_seconds * 1000, "ms", floor)
        await self._verify_state(node)
        if BenchmarkPart.BACKUP in self.parts:
            async with node.watch_for_freezes() as freezes:
                error = await node.back_up()
            self._checks.append(Check("backup", not error, error or "the command succeeded"))
            self._report_figure("longest freeze during a backup", freezes.longest_seconds * 1000, "ms")
        if self._records:
            await self._delete_state(node)

    async def _restart(self, node: WatchedNode) -> StartupCost:
        await node.settle()
        await node.stop(kill=True)
        return await node.start(lambda: self._is_serving(node))

    async def _is_serving(self, node: WatchedNode) -> bool:
        if BenchmarkPart.DEAD_LETTERS in self._records:
            await _count_dead_letters(node)
        counts = {topic: await _count(node, topic) for topic in self._records}
        return counts == self._records and (await node.client.cluster.describe()).controller is not None

    async def _measure_memory_of(
        self, node: WatchedNode, name: str, add: Callable[[WatchedNode], Awaitable[None]]
    ) -> StartupCost:
        """Report how much `add` raises the node's memory, before and after a restart, and return that restart."""
        before = (await node.settle()).memory_bytes
        await add(node)
        self._report_figure(f"memory for {name}", ((await node.settle()).memory_bytes - before) / MEGABYTE, "MB")
        await node.stop(kill=True)
        start = await node.start(lambda: self._is_serving(node))
        self._report_figure(
            f"memory for {name} after a restart", ((await node.settle()).memory_bytes - before) / MEGABYTE, "MB"
        )
        return start

    async def _add_log_entries(self, node: WatchedNode) -> None:
        topic = BenchmarkPart.ENTRIES.value
        total = self.sizes.entries
        self._settings.append(f"{total:,} log entries")
        await node.client.admin.create_topic(topic, partitions=PARTITIONS)
        await bulk_data.add_one_entry_each(node.address, topic, PARTITIONS)
        replicas = await node.client.cluster.list_replicas(NODE)
        groups = [GroupId(replica.group_id) for replica in replicas if replica.topic == topic]
        await node.stop(kill=False)
        await asyncio.to_thread(bulk_data.repeat_entries, node.directory, NODE, groups, total - PARTITIONS)
        self._records[topic] = total
        await node.start(lambda: self._is_serving(node))

    async def _add_dead_letters(self, node: WatchedNode) -> None:
        topic = BenchmarkPart.DEAD_LETTERS.value
        settings = QueueSettings(retention="delete_on_ack")
        await node.client.admin.create_topic(topic, partitions=1, queue_groups={GROUP: settings})
        await bulk_data.add_dead_letters(node.client, topic, GROUP, self.sizes.dead_letters)
        self._records[topic] = self.sizes.dead_letters

    async def _add_message_ids(self, node: WatchedNode) -> None:
        topic = BenchmarkPart.IDS.value
        await node.client.admin.create_topic(
            topic, partitions=1, message_id_window_count=IDS_MAX, message_id_window_ms=IDS_KEPT_MS
        )
        await asyncio.sleep(WINDOW_SET_SECONDS)
        await bulk_data.add_ids(node.address, topic, self.sizes.ids)
        self._records[topic] = self.sizes.ids

    async def _verify_state(self, node: WatchedNode) -> None:
        if BenchmarkPart.ENTRIES in self.parts:
            self._add_count_check("log entries", await _count(node, BenchmarkPart.ENTRIES.value), self.sizes.entries)
        if BenchmarkPart.DEAD_LETTERS in self.parts:
            self._add_count_check("dead letters", await _count_dead_letters(node), self.sizes.dead_letters)
        if BenchmarkPart.IDS in self.parts:
            oldest = min(self.sizes.ids, 1000)
            await bulk_data.add_ids(node.address, BenchmarkPart.IDS.value, oldest)
            appended = await _count(node, BenchmarkPart.IDS.value) - self.sizes.ids
            self._add_count_check("the oldest ids, sent again", oldest - appended, oldest)

    async def _delete_state(self, node: WatchedNode) -> None:
        async with node.watch_for_freezes() as freezes:
            if BenchmarkPart.DEAD_LETTERS in self.parts:
                await node.client.queues.delete_group(BenchmarkPart.DEAD_LETTERS.value, GROUP)
                await node.settle()
            for topic in self._records:
                await node.client.admin.delete_topic(topic)
            await node.settle()
        self._report_figure("longest freeze while that state is deleted", freezes.longest_seconds * 1000, "ms")


async def _count(node: WatchedNode, topic: str) -> int:
    """Return how many records were ever appended to `topic`."""
    return sum(bounds.high_watermark for bounds in await node.client.list_offsets(topic))


async def _count_dead_letters(node: WatchedNode) -> int:
    _, partitions = await node.client.queues.describe_group(BenchmarkPart.DEAD_LETTERS.value, GROUP)
    return sum(counts.parked for counts in partitions)


def _format_megabytes(size: int) -> str:
    return f"{size / MEGABYTE:,g} MB"
