"""Records what an idle cluster holds, so that a restored cluster and a standby can be compared with their source."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from hashlib import blake2b

from raftmq.client import Client
from raftmq.testing.chaos.fault_targets import TOPIC
from raftmq.testing.chaos.final_readback import READ_TIMEOUT_MS
from raftmq.testing.chaos.workloads import bulk, shared_state
from raftmq.testing.history.jsonl_recorder import Recorder


async def record_contents(client: Client, cluster: str, topics: Iterable[str], recorder: Recorder) -> None:
    """Record the records of `topics` and of the bulk topic, and the compacted topics, queues and committed offsets of
    `cluster`. Raises RaftmqError."""
    logs = await _read_partition_logs(client, bulk.TOPIC, bulk.decode)
    for topic in topics:
        logs |= await _read_partition_logs(client, topic, shared_state.decode)
    recorder.write("contents", cluster=cluster, logs=logs, state=await _read_tables_queues_and_offsets(client))


async def _read_partition_logs(client: Client, topic: str, decode: Callable[[bytes | None], int]) -> dict[str, object]:
    runs: dict[int, list[tuple[int, list[int]]]] = {}
    async with client.consumer(
        topic, start="earliest", until="high_watermark", on_trimmed="earliest", unavailable_timeout_ms=READ_TIMEOUT_MS
    ) as reader:
        async for record in reader:
            partition_runs = runs.setdefault(record.partition, [])
            if not partition_runs or partition_runs[-1][0] + len(partition_runs[-1][1]) != record.offset:
                partition_runs.append((record.offset, []))
            partition_runs[-1][1].append(decode(record.value))
    # The bounds are requested last, because retention may have moved them during the read.
    return {
        f"{topic}/{bounds.partition}": {
            "start": bounds.log_start_offset,
            "end": bounds.high_watermark,
            "runs": runs.get(bounds.partition, []),
        }
        for bounds in await client.list_offsets(topic, timeout_ms=READ_TIMEOUT_MS)
    }


async def _read_tables_queues_and_offsets(client: Client) -> dict[str, object]:
    state: dict[str, object] = {}
    for topic in await client.admin.list_topics():
        if topic.cleanup_policy == "compact":
            async with client.table(topic.name) as table:
                digest = blake2b(repr(sorted(table.items())).encode(), digest_size=8).hexdigest()
            state[f"the checksum of the newest values in {topic.name}"] = digest
    for queue in await client.queues.list_groups(TOPIC):
        for counts in (await client.queues.describe_group(TOPIC, queue.group, timeout_ms=READ_TIMEOUT_MS))[1]:
            state[f"the backlog of queue {queue.group} in {TOPIC}/{counts.partition}"] = counts.backlog
    for group in await client.groups.list():
        for (name, partition), committed in (await client.groups.committed(group.group)).items():
            state[f"the offset of group {group.group} in {name}/{partition}"] = committed.offset
    return state
