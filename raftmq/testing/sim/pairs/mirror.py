"""Mirrors the topic in a simulation of combined features, fails over to the copy, and checks the copy (property P9).

The copy is a second topic in the same cluster, so that the faults hit both sides of the mirror. It has the settings and
groups of the original, which means that every feature of the run also meets mirrored batches.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from raftmq.client.client import Client
from raftmq.common.ids import Offset
from raftmq.errors import UnknownTopic
from raftmq.mirror.destination import Destination
from raftmq.mirror.positions import OffsetRange, QueuePosition
from raftmq.mirror.promotion import wait_until_complete
from raftmq.mirror.queue_calls import QueueCalls
from raftmq.mirror.raftmq_source import RaftmqSource
from raftmq.mirror.runner import Mirror, MirrorOptions
from raftmq.mirror.source import MirrorError, RecordSlice, SourceChanged, SourceGroup, SourceTopic
from raftmq.testing.sim.invariants import Violated
from raftmq.testing.sim.pairs.committed_logs import StoredMessage, TopicLogs, topic_logs
from raftmq.testing.sim.pairs.consumers import message_of
from raftmq.testing.sim.pairs.feature_catalog import CONSUMER_GROUP
from raftmq.testing.sim.pairs.feature_selection import CONSUMER_GROUP_NAME, TOPIC
from raftmq.testing.sim.pairs.shared_state import Context
from raftmq.testing.sim.scenarios.retention_scenario import CommittedLogs
from raftmq.testing.sim.workloads.workload import ClientTask, retry_until_done

PREFIX = "copy-of-"
COPY = PREFIX + TOPIC
INTERVAL_S = 0.3
LATE_GROUP = "after-promotion"

Place = tuple[int, int, int]
"""The partition, the offset and the id of a record."""


class RenamingSource:
    """Presents topics and consumer groups with `PREFIX`, so that they can be mirrored within their cluster."""

    cluster = None
    """Both sides share their definitions, so there are none to copy."""

    def __init__(self, client: Client, histories: CommittedLogs | None = None) -> None:
        """Create the source. Its log start offsets are reported to `histories`, because the mirror may delete the
        copy's records up to the same offsets.
        """
        self._source = RaftmqSource(client)
        self._histories = histories

    async def topics(self, is_selected: Callable[[str], bool]) -> list[SourceTopic]:
        topics = await self._source.topics(lambda name: is_selected(PREFIX + name))
        return [replace(topic, name=PREFIX + topic.name) for topic in topics]

    async def bounds(self, topic: SourceTopic, partitions: Collection[int]) -> Mapping[int, OffsetRange]:
        bounds = await self._source.bounds(_unprefixed_topic(topic), partitions)
        if self._histories is not None and (copy := self._histories.metadata().topics.get(topic.name)):
            allowed = self._histories.deleted_below
            for partition in copy.partitions:
                if partition.partition in bounds:
                    allowed[partition.group] = Offset(
                        max(allowed.get(partition.group, 0), bounds[partition.partition].start)
                    )
        return bounds

    def read(self, topic: SourceTopic, partition: int, offset: int) -> AsyncGenerator[RecordSlice]:
        return self._source.read(_unprefixed_topic(topic), partition, offset)

    async def retained_queue_messages(self, topic: SourceTopic, partition: int, first: int, end: int) -> RecordSlice:
        return await self._source.retained_queue_messages(_unprefixed_topic(topic), partition, first, end)

    async def consumer_groups(self, topics: Collection[str]) -> list[SourceGroup]:
        groups = await self._source.consumer_groups([name.removeprefix(PREFIX) for name in topics])
        return [
            SourceGroup(
                PREFIX + name, has_members, {(PREFIX + key[0], key[1]): commit for key, commit in commits.items()}
            )
            for name, has_members, commits, *_ in groups
        ]

    def queue(self, topic: SourceTopic, partition: int, group: str) -> QueueCalls:
        return self._source.queue(_unprefixed_topic(topic), partition, group)

    async def queue_positions(self, topic: SourceTopic) -> Mapping[int, Mapping[str, QueuePosition]]:
        return await self._source.queue_positions(_unprefixed_topic(topic))


def _unprefixed_topic(topic: SourceTopic) -> SourceTopic:
    return replace(topic, name=topic.name.removeprefix(PREFIX))


@dataclass(slots=True)
class _TopicRead:
    """The records that a consumer read from a topic, and the log start offsets (`starts`) fetched after the read."""

    topic_id: int
    records: list[Place]
    starts: dict[int, int]


class MirrorRun:
    """Runs the mirror of one simulated cluster, and keeps what is needed to judge it."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._promoted_copy_reads: list[_TopicRead] = []
        """A read of each copy after its promotion. The last is the copy of the final topic."""
        self._source_topic_read: _TopicRead | None = None
        self._late_group_deliveries: list[Place] = []

    async def run(self, task: ClientTask) -> None:
        """Run mirrors until the process is killed. During the faults they are often killed, and sometimes run twice."""
        if self._context.name_prefix:
            await retry_until_done(lambda: _delete_promoted_copy(task.client))
        while self._source_topic_read is None:
            count = 1 if task.should_stop() else task.rng.choice((1, 1, 2))
            mirrors = [asyncio.create_task(self._mirror_once(task.client)) for _ in range(count)]
            lifetime_s = None if task.should_stop() else task.rng.uniform(0.1, 1.0)
            ended, _ = await asyncio.wait(mirrors, timeout=lifetime_s, return_when=asyncio.FIRST_COMPLETED)
            for mirror in mirrors:
                mirror.cancel()
            await asyncio.wait(mirrors)
            if any([mirror.result() for mirror in mirrors if mirror in ended]):  # noqa: C419  raises every error
                await self._replace_copy(task.client)
            await asyncio.sleep(0.02)

    async def _mirror_once(self, client: Client) -> bool:
        """Run one mirror, and return whether it found that its source has changed."""
        replicas = self._context.cluster.plan.replication_factor
        options = MirrorOptions([COPY], replication_factor=replicas, interval_s=INTERVAL_S, skip_deleted=True)
        try:
            with self._context.oracle.tolerating_errors():
                source = RenamingSource(client, self._context.cluster.checker.histories)
                await Mirror(source, client, options, lambda _: None).run()
        except SourceChanged as error:
            if not (self._context.oracle.recreations or self._context.name_prefix):
                raise Violated(f"P9 mirror: the source has not changed, but the mirror says: {error}") from None
            return True
        except MirrorError:
            pass  # the topic is being recreated, or this node does not know it yet
        return False

    async def _replace_copy(self, client: Client) -> None:
        """Promote, read and delete a copy whose source was recreated or restored."""

        async def promote_and_read() -> None:
            with suppress(UnknownTopic):  # a node that lags showed the mirror a copy that is already deleted
                await Destination(client).promote(COPY)
                self._promoted_copy_reads.append(await _read(client, COPY))

        async def delete() -> None:
            with suppress(UnknownTopic):
                await client.admin.delete_topic(COPY)

        await retry_until_done(promote_and_read)
        await retry_until_done(delete)

    async def promote(self, task: ClientTask) -> None:
        """Fail over to the mirrored copy once it has caught up, while the mirror is still running, and use the copy.

        The source topic must already be drained.
        """
        client = task.client
        destination = Destination(task.client)

        async def is_complete() -> bool:
            with self._context.oracle.tolerating_errors():
                source = await client.admin.describe_topic(TOPIC)
                copy = await client.admin.describe_topic(COPY)
                is_current = copy.mirror_source.endswith(f"{client.cluster_id}, topic id {source.topic_id}")
                if is_current and len(copy.partitions) == len(source.partitions):
                    return await wait_until_complete(destination, [COPY], 10.0)
            return False

        while not await is_complete():  # noqa: ASYNC110  virtual time
            await asyncio.sleep(INTERVAL_S)
        self._source_topic_read = await _read(client, TOPIC)
        await retry_until_done(lambda: destination.promote(COPY))
        await self._expect_same_positions(client)
        self._promoted_copy_reads.append(await _read(client, COPY))
        await retry_until_done(lambda: client.queues.set_group(COPY, LATE_GROUP))
        await retry_until_done(lambda: self._drain_late_group(client))

    async def _expect_same_positions(self, client: Client) -> None:
        for group in self._context.queue_groups():
            for counts in (await client.queues.describe_group(COPY, group))[1]:
                if counts.backlog:
                    raise Violated(f"P9 mirror: queue {group} is drained, but its copy has a backlog: {counts}")
        if CONSUMER_GROUP in self._context.features:
            original = await client.groups.committed(CONSUMER_GROUP_NAME)
            copied = await client.groups.committed(PREFIX + CONSUMER_GROUP_NAME) if original else {}
            for (_, partition), committed in original.items():
                copy = copied.get((COPY, partition))
                if copy is None or copy.offset != committed.offset:
                    raise Violated(
                        f"P9 mirror: the committed offset of partition {partition} is {committed}, "
                        f"but that of its copy is {copy}"
                    )

    async def _drain_late_group(self, client: Client) -> None:
        """Let a new work queue consume the mirrored topic from its start, across all gaps in its offsets."""
        async with client.queue(COPY, group=LATE_GROUP) as worker:
            while any(counts.backlog for counts in (await client.queues.describe_group(COPY, LATE_GROUP))[1]):
                while (message := await worker.get(200)) is not None:
                    self._late_group_deliveries.append((message.partition, message.offset, message_of(message).id))
                    await message.ack()

    def check(self, originals: Sequence[TopicLogs]) -> None:
        """P9: The copy has the source's committed records at their offsets, and nothing else. Readers get all that
        retention and compaction have left of them. `originals` ends with the logs of the final topic."""
        assert self._source_topic_read is not None
        copies = {logs.topic.topic_id: logs for logs in topic_logs(self._context.cluster.checker.histories, COPY)}
        for read in self._promoted_copy_reads:
            self._check_read(read, copies[read.topic_id])
        copy = copies[self._promoted_copy_reads[-1].topic_id]
        original = originals[-1]
        committed = {_record_identity(record): _content(record) for record in original.visible}
        copied = {_record_identity(record): _content(record) for record in copy.records}
        if wrong := [place for place, content in copied.items() if committed.get(place) != content]:
            raise Violated(f"P9 mirror: the copy has the record {wrong[0]}, which the source does not")
        if missing := [place for place in self._source_topic_read.records if place not in copied]:
            raise Violated(f"P9 mirror: the copy lacks the source's record {missing[0]}")
        if copy.ends != original.ends:
            raise Violated(f"P9 mirror: the source's end offsets are {original.ends}, but the copy's are {copy.ends}")
        if unknown := [place for place in self._late_group_deliveries if place not in copied]:
            raise Violated(f"P9 mirror: a queue on the copy delivered {unknown[0]}, which is not in its log")
        self._context.counts["records mirrored"] += len(copied)
        self._context.counts["gaps mirrored"] += sum(copy.ends) - len(copied)

    def _check_read(self, read: _TopicRead, logs: TopicLogs) -> None:
        read_records = set(read.records)
        newest = logs.newest()
        if len(read_records) < len(read.records) or not read_records <= set(map(_record_identity, logs.records)):
            raise Violated(f"P9 mirror: a consumer of the copy read {read.records}, which differs from its log")
        for record in logs.records:
            partition, offset, _ = place = _record_identity(record)
            is_obsolete = record.value is None or newest[partition, record.key] != record
            if not (
                place in read_records or offset < read.starts[partition] or (self._context.compacts and is_obsolete)
            ):
                raise Violated(f"P9 mirror: a consumer of the copy did not receive the record {place}")


def _record_identity(record: StoredMessage) -> Place:
    return record.message.partition, record.message.offset, record.message.id


def _content(record: StoredMessage) -> tuple[object, ...]:
    return record.key, record.value, record.deliver_at_ms


async def _delete_promoted_copy(client: Client) -> None:
    """Delete the writable copy that a restored cluster has if its backup was taken while a copy was being replaced."""
    if any(topic.name == COPY and not topic.mirror_source for topic in await client.admin.list_topics()):
        await client.admin.delete_topic(COPY)


async def _read(client: Client, topic: str) -> _TopicRead:
    topic_id = (await client.admin.describe_topic(topic)).topic_id
    async with client.consumer(topic, start="earliest", until="high_watermark", on_trimmed="earliest") as consumer:
        records = [(record.partition, record.offset, message_of(record).id) async for record in consumer]
    return _TopicRead(
        topic_id, records, {bounds.partition: bounds.log_start_offset for bounds in await client.list_offsets(topic)}
    )
