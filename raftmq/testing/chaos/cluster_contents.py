"""Records what an idle cluster holds, so that a restored cluster and a standby can be compared with their source."""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b

from raftmq.client import Client
from raftmq.testing.chaos.fault_targets import TOPIC
from raftmq.testing.chaos.final_readback import READ_TIMEOUT_MS
from raftmq.testing.chaos.workloads import bulk, shared_state
from raftmq.testing.history.jsonl_recorder import Recorder


async def record_contents(client: Client, cluster: str, recorder: Recorder) -> None:
    """Record the records, compacted topics, queues and committed offsets of `cluster`. Raises RaftmqError."""
    logs = await _logs(client, TOPIC, shared_state.decode) | await _logs(client, bulk.TOPIC, bulk.decode)
    recorder.write("contents", cluster=cluster, logs=logs, state=await _state(client))


async def _logs(client: Client, topic: str, decode: Callable[[bytes | None], int]) -> dict[str, object]:
    rows: dict[int, list[tuple[int, int]]] = {}
    async with client.consumer(
        topic, start="earliest", until="high_watermark", on_trimmed="earliest", unavailable_timeout_ms=READ_TIMEOUT_MS
    ) as reader:
        async for record in reader:
            rows.setdefault(record.partition, []).append((record.offset, decode(record.value)))
    # The bounds are requested last, because retention may have moved them during the read.
    return {
        f"{topic}/{bounds.partition}": {
            "start": bounds.log_start_offset,
            "end": bounds.high_watermark,
            "rows": rows.get(bounds.partition, []),
        }
        for bounds in await client.list_offsets(topic, timeout_ms=READ_TIMEOUT_MS)
    }


async def _state(client: Client) -> dict[str, object]:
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
