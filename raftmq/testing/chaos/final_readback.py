"""The last phase of a run, which reads all stored data once the cluster is idle and records it in the history.

It also reads from each replica directly, so that replicas are compared by their records too.
"""

from __future__ import annotations

import asyncio
import math
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from functools import partial

import grpc
import grpc.aio

from raftmq.client.types import PartitionOffsets, ReplicaDescription
from raftmq.common.ids import NodeId
from raftmq.common.polling import poll_until
from raftmq.common.tls.client import open_channel
from raftmq.core.records.batch import FLAG_CONTROL, decode_records
from raftmq.errors import RaftmqError
from raftmq.testing.chaos.fault_targets import RunContext
from raftmq.testing.chaos.workload_processes import Workloads
from raftmq.testing.chaos.workloads.produce_consume import record
from raftmq.testing.chaos.workloads.runner import WorkloadRunner
from raftmq.testing.chaos.workloads.shared_state import LoadContext, decode
from raftmq.testing.cluster_launcher import HOST
from raftmq.testing.history.jsonl_recorder import Recorder
from raftmq.testing.history.properties.log_integrity import TOGETHER, fingerprints
from raftmq.v1 import broker_pb2, broker_pb2_grpc

QUIET_SECONDS = 60.0
DONE_SECONDS = 60.0
"""How long workers and consumers may go without reducing their backlog before the final read begins."""
METADATA_SECONDS = 30.0
COPY_SECONDS = 30.0
READ_TIMEOUT_MS = 60_000

_poll_cluster = partial(poll_until, every_s=0.1, ignoring=(RaftmqError,))  # no node may have answered yet


async def drain(workloads: Workloads) -> None:
    """Stop the workers once their queues and groups have no backlog, and then the consumers once they have received all
    records. The history shows whether they finished."""
    await _wait_while_backlog_shrinks(partial(workloads.total, WorkloadRunner.backlog))
    await workloads.run_in_each_process(WorkloadRunner.stop_workers)
    await _wait_while_backlog_shrinks(partial(workloads.total, WorkloadRunner.lag))
    await workloads.run_in_each_process(WorkloadRunner.stop_consumers)


async def _wait_while_backlog_shrinks(backlog: Callable[[], Awaitable[float]]) -> None:
    """Wait until a backlog is empty, or has not reached a new low for DONE_SECONDS.

    A fixed limit would cut off workers that are merely slow, after a long run or on a busy machine.
    """
    lowest = math.inf

    async def has_shrunk() -> bool:
        nonlocal lowest
        before = lowest
        lowest = min(lowest, await backlog())
        return lowest < before

    while await _poll_cluster(has_shrunk, DONE_SECONDS) and lowest > 0:  # noqa: ASYNC110  polls the cluster
        await asyncio.sleep(AGAIN_S)


async def record_final_state(run_context: RunContext, workloads: Workloads) -> list[tuple[str, bool]]:
    """Wait until the replicas are equal, then record their contents and the final log.

    Returns the problems found, each with a flag that is true if it was only a timeout.
    """
    amiss = [(answer, False) for answer in _describe_broken_nodes(run_context)]
    if await _wait_until_converged(run_context) is None:
        amiss.append((f"replicas still differed, or had no leader, {QUIET_SECONDS:.0f} s after the load ended", True))
    if not await _record_metadata(run_context):
        amiss.append((f"nodes still had different metadata {METADATA_SECONDS:.0f} s after the load ended", True))
    try:
        loads = workloads.topics()
        ends = {
            load.partition_name(end.partition): end
            for load in loads
            for end in await _record_topic_log(run_context, load)
        }
        failures = [
            failure for failure in await workloads.run_in_each_process(WorkloadRunner.read_final_state) if failure
        ]
        amiss += [(answer, True) for answer in await _record_replicas(run_context, loads[0].recorder, ends)]
        for load in loads:
            await _record_partition_bounds(run_context, load)
    except RaftmqError as error:
        failures = [f"{error.reason}: {error.message}"]
    return amiss + [(f"the log cannot be read after the run: {failure}", False) for failure in failures]


async def _record_topic_log(run_context: RunContext, load: LoadContext) -> Sequence[PartitionOffsets]:
    """Record all records of a topic, and return the bounds of its partitions."""
    bounds = await run_context.admin.list_offsets(load.topic, timeout_ms=READ_TIMEOUT_MS)
    async with run_context.admin.consumer(
        load.topic,
        start="earliest",
        until={b.partition: b.high_watermark for b in bounds},
        on_trimmed="earliest",
        unavailable_timeout_ms=READ_TIMEOUT_MS,
    ) as consumer:
        async for batch in consumer.batches():
            record(load, "final", batch)
    ends = await _record_partition_bounds(run_context, load)
    for end in ends:
        if end.log_start_offset:
            await _read_below_log_start(run_context, load, end.partition, end.log_start_offset)
    return ends


async def _record_partition_bounds(run_context: RunContext, load: LoadContext) -> Sequence[PartitionOffsets]:
    """Record each partition's start and end offsets after the final read, as retention may have moved them."""
    ends = await run_context.admin.list_offsets(load.topic, timeout_ms=READ_TIMEOUT_MS)
    for end in ends:
        name = load.partition_name(end.partition)
        load.recorder.write("end", partition=name, start=end.log_start_offset, high_watermark=end.high_watermark)
    return ends


async def _read_below_log_start(run_context: RunContext, load: LoadContext, partition: int, start: int) -> None:
    """Record the response to a read below the log start offset."""
    answer = "records"
    try:
        async with run_context.admin.consumer(
            load.topic,
            start={partition: start - 1},
            partitions=[partition],
            until={partition: start},
            unavailable_timeout_ms=READ_TIMEOUT_MS,
        ) as consumer:
            async for _ in consumer.batches():
                break
    except RaftmqError as error:
        answer = error.reason
    load.recorder.write("below", partition=load.partition_name(partition), offset=start - 1, start=start, told=answer)


def _describe_broken_nodes(run_context: RunContext) -> Iterator[str]:
    """Describe each node that exited unexpectedly or has a traceback in its log."""
    for node in _expected_nodes(run_context):
        log = run_context.processes.log_file(node).read_text(errors="replace")
        if run_context.processes.pid(node) is None:
            yield f"node {node} exited unexpectedly; its last log line: {log.rstrip().rpartition(chr(10))[2][:300]}"
        if (position := log.find("Traceback (most recent call last)")) >= 0:
            yield f"node {node} logged a traceback, at byte {position} of its log file"


async def _record_replicas(
    run_context: RunContext, recorder: Recorder, bounds: Mapping[str, PartitionOffsets]
) -> list[str]:
    """Record each replica's state and its records of the partitions in `bounds`.

    Returns a message for each replica whose records could not be read in time.
    """
    silent = []
    # Use the state of one moment, because a slow node may still be fenced, which appends to the controller's log.
    held = await _wait_until_converged(run_context) or {
        node: await run_context.admin.cluster.list_replicas(node) for node in _expected_nodes(run_context)
    }
    for node, replicas in held.items():
        for replica in replicas:
            given: dict[str, object] = {}
            if (bound := bounds.get(_name(replica))) is not None:
                given["given"] = await _read_replica_checksums(run_context, node, replica.topic, bound)
                if given["given"] is None:
                    silent.append(
                        f"node {node} did not serve its replica of {_name(replica)} within {COPY_SECONDS:.0f} s"
                    )
            recorder.write(
                "replica",
                node=node,
                partition=_name(replica),
                index=replica.chain_index,
                chain=replica.chain_hash.hex(),
                end=replica.log_end_offset,
                **given,
            )
    return silent


async def _record_metadata(run_context: RunContext) -> bool:
    """Record every node's metadata once all nodes agree, or the wait has timed out."""

    async def is_same(is_last: bool) -> bool:
        versions = {
            await run_context.observer.record_metadata(node, is_last=is_last) for node in _expected_nodes(run_context)
        }
        return len(versions) == 1 and versions != {0}

    async def is_written() -> bool:
        return await is_same(is_last=False) and await is_same(is_last=True)

    return await _poll_cluster(is_written, METADATA_SECONDS) or await is_same(is_last=True)


Held = dict[NodeId, Sequence[ReplicaDescription]]


async def _wait_until_converged(run_context: RunContext) -> Held | None:
    """Wait until all replicas have identical logs and every partition has a leader. Returns each node's replicas, or
    None on timeout."""
    held: Held = {}

    async def is_settled() -> bool:
        for node in _expected_nodes(run_context):
            held[node] = await run_context.admin.cluster.list_replicas(node, timeout_ms=2_000)
        return _are_replicas_equal(held)

    return held if await _poll_cluster(is_settled, QUIET_SECONDS) else None


def _are_replicas_equal(held: Held) -> bool:
    """Return whether the replicas of every Raft group have the same log index and checksum, and a leader."""
    chains: dict[str, set[tuple[int, bytes]]] = {}
    led: set[str] = set()
    for replicas in held.values():
        for replica in replicas:
            chains.setdefault(_name(replica), set()).add((replica.chain_index, replica.chain_hash))
            if replica.role == "leader":
                led.add(_name(replica))
    return bool(chains) and led == set(chains) and all(len(ends) == 1 for ends in chains.values())


def _expected_nodes(run_context: RunContext) -> list[NodeId]:
    return [node for node in run_context.nodes if node not in run_context.given_up]


def _name(replica: ReplicaDescription) -> str:
    return f"{replica.topic}/{replica.partition}"


# -- copies ------------------------------------------------------------------------------------------------------------


ANSWER_S = 10.0
AGAIN_S = 0.2
MAX_BYTES = 8 << 20
_OPTIONS = (("grpc.enable_http_proxy", 0), ("grpc.max_receive_message_length", 4 * MAX_BYTES))


async def _read_replica_checksums(
    run_context: RunContext, node: NodeId, topic: str, bound: PartitionOffsets
) -> dict[int, str] | None:
    """Read one node's replica of a partition, and return a checksum for each block of 100 offsets, or None on timeout.

    The read begins at the first full block.

    The read is never forwarded to another node.
    """
    rows: list[tuple[int, int, int]] = []
    digests: dict[int, str] = {}
    first = offset = _first_full_block(bound)
    end = bound.high_watermark
    gives_up = asyncio.get_running_loop().time() + COPY_SECONDS
    port = run_context.topology.config.node(node).entry.client_port
    async with open_channel(f"{HOST}:{port}", run_context.topology.tls, _OPTIONS) as channel:
        stub = broker_pb2_grpc.BrokerStub(channel)
        while offset < end:
            request = broker_pb2.FetchRequest(
                kafka_batches=True,
                topic=topic,
                partition=bound.partition,
                offset=offset,
                max_bytes=MAX_BYTES,
                any_replica=True,
                no_forward=True,
            )
            try:
                answer = await stub.Fetch(request, timeout=ANSWER_S)
            except grpc.aio.AioRpcError:
                answer = broker_pb2.FetchResponse()  # it may not know yet that it is in sync
            for stored in answer.batches:
                if stored.header.flags & FLAG_CONTROL:
                    continue
                records = enumerate(decode_records(stored.header, stored.records), stored.base_offset)
                rows += [(at, decode(record.value), stored.leader_epoch) for at, record in records]
            if answer.next_offset > offset:
                offset = answer.next_offset
                gives_up = asyncio.get_running_loop().time() + COPY_SECONDS
                complete = bisect_left(rows, (offset // TOGETHER * TOGETHER,))
                digests |= fingerprints(row for row in rows[:complete] if first <= row[0] < end)
                del rows[:complete]
            elif asyncio.get_running_loop().time() > gives_up:
                return None
            else:
                await asyncio.sleep(AGAIN_S)
                now = (await run_context.admin.list_offsets(topic, timeout_ms=READ_TIMEOUT_MS))[bound.partition]
                if now.log_start_offset > offset:  # retention has removed the next records
                    first = offset = _first_full_block(now)
    digests |= fingerprints(row for row in rows if first <= row[0] < end)
    return {block: digest for block, digest in digests.items() if block >= first}


def _first_full_block(bound: PartitionOffsets) -> int:
    return -(-bound.log_start_offset // TOGETHER) * TOGETHER
