"""A failover experiment with two clusters: a mirror copies one over a slow link, and then the source cluster is killed.

    producer, consumer, worker ──> source ══ 80 ms ══> raftmq mirror run ──> destination

The mirror and a node of each cluster are killed on the way. Then all nodes of the source are killed under load, the
topics are promoted, the consumer and the worker continue in the destination, and the definitions of
``failover_routing`` are tried there. Each cluster requires TLS, with its own certificate authority. The engine of the
other experiments runs one cluster, so this one has its own.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path

from raftmq.client import Client, connect
from raftmq.config import ClusterConfig
from raftmq.config.certificates import secured_config
from raftmq.config.models import ADMIN_FILE
from raftmq.errors import RaftmqError
from raftmq.mirror.destination import Destination
from raftmq.testing.chaos import failover_routing
from raftmq.testing.chaos.proxies import Proxies, Toxic
from raftmq.testing.clients.producer import Abort
from raftmq.testing.cluster_launcher import (
    HOST,
    NodeProcesses,
    entry,
    free_ports,
    make_config_for_nodes,
    running_cluster,
)

TOPIC = "orders"
CONSUMER_GROUP = "billing"
QUEUE_GROUP = "shipping"
PARTITIONS = 2
ROUND_TRIP_MS = 80
STEP_RECORDS = 60
"""How many more records must be copied before the next fault."""
REJECTION_MS = 2_000
"""How long a client that must be refused tries to connect."""
LIMIT_S = 300.0
"""The time after which a run that has not finished fails."""

Place = tuple[int, int]
"""A partition and an offset."""


@dataclass(slots=True)
class FailoverHistory:
    """The records that the clients observed before and after the failover. Every record has a unique value."""

    round_trip_ms: float = 0.0
    committed: set[bytes] = field(default_factory=set)
    aborted: set[bytes] = field(default_factory=set)
    consumed: dict[Place, bytes] = field(default_factory=dict)
    """The records that the consumer read in the source, which are consecutive in each partition."""
    worked: set[Place] = field(default_factory=set)
    """The messages that the worker finished in the source."""
    copied: dict[Place, bytes] = field(default_factory=dict)
    copied_ends: dict[int, int] = field(default_factory=dict)
    consumed_after: set[Place] = field(default_factory=set)
    worked_after: set[Place] = field(default_factory=set)
    written_after: dict[int, int | None] = field(default_factory=dict)
    """The offset of the first record that was written to each partition after the promotion."""
    problems: list[str] = field(default_factory=list)
    """What did not work in the destination's definitions and TLS, as sentences."""

    def violations(self) -> list[str]:
        """Return a sentence for each property that does not hold."""
        within = {place: value for place, value in self.consumed.items() if place[1] < self.copied_ends[place[0]]}
        values = set(self.copied.values())
        copied = self.copied.keys()
        counts = {
            "records differ from the source or are missing": sum(self.copied.get(at) != v for at, v in within.items()),
            "records were copied twice": len(self.copied) - len(values),
            "aborted records were copied": len(values & self.aborted),
            "copied records never reached the consumer group": len(copied - self.consumed.keys() - self.consumed_after),
            "copied messages never reached the queue group": len(copied - self.worked - self.worked_after),
            "groups started over instead of resuming": (self.consumed_after >= copied) + (self.worked_after >= copied),
            "partitions did not continue from the last mirrored offset": sum(
                self.written_after[partition] != end for partition, end in self.copied_ends.items()
            ),
        }
        return [f"{number} {what}" for what, number in counts.items() if number] + self.problems

    def summary(self) -> str:
        gaps = sum(self.copied_ends.values()) - len(self.copied)
        return (
            f"Over a link with a round trip of {self.round_trip_ms:.0f} ms, {len(self.copied)} records and {gaps} gaps "
            f"were copied, and {len(self.committed - set(self.copied.values()))} committed records were lost with the "
            f"source. The consumer group repeated {len(self.consumed_after & self.consumed.keys())} records, and the "
            f"queue group {len(self.worked_after & self.worked)}."
        )


async def run(
    folder: Path, python: str, launch: Callable[[ClusterConfig], NodeProcesses], note: Callable[[str], None]
) -> FailoverHistory:
    """Run the failover experiment in `folder`, and report each step through the callback `note`. Raises TimeoutError if
    it does not finish in time."""
    history = FailoverHistory()
    async with asyncio.timeout(LIMIT_S), AsyncExitStack() as stack:
        far_ports = free_ports(3)
        source = await stack.enter_async_context(
            running_cluster(_configure_cluster(launch, folder, "source", far_ports))
        )
        standby = await stack.enter_async_context(
            running_cluster(_configure_cluster(launch, folder, "destination", [None] * 3))
        )
        direct = dict(zip(far_ports, _client_ports(source), strict=True))
        proxies = await Proxies.start({str(far): (far, near) for far, near in direct.items()}, folder / "toxiproxy.log")
        stack.push_async_callback(proxies.stop)
        delay = {"latency": ROUND_TRIP_MS // 2}
        await proxies.add([Toxic(str(far), "latency", "upstream", delay) for far in far_ports])
        await proxies.add([Toxic(str(far), "latency", "downstream", delay) for far in far_ports])
        history.round_trip_ms = await _round_trip_ms(_addresses(far_ports), _admin_certificate_file(source))

        old = await stack.enter_async_context(
            connect(
                _addresses(_client_ports(source)),
                tls=_admin_certificate_file(source),
                address_map=lambda host, port: (host, direct.get(port, port)),
            )
        )
        new = await stack.enter_async_context(
            connect(_addresses(_client_ports(standby)), tls=_admin_certificate_file(standby))
        )
        await old.admin.create_topic(TOPIC, partitions=PARTITIONS)
        await old.queues.set_group(TOPIC, QUEUE_GROUP)
        await failover_routing.declare(old)
        applications = [asyncio.create_task(work(old, history)) for work in (_produce, _consume, _run_queue_worker)]
        stack.push_async_callback(_cancel_tasks, applications)

        command = [python, "-m", "raftmq", "mirror", "run", "*", "--interval", "0.5"]
        command += ["--source-tls", str(_admin_certificate_file(source))]
        command += ["--from-raftmq", _addresses(far_ports), "--bootstrap", _addresses(_client_ports(standby))]
        async with _run_in_background(command, _admin_certificate_file(standby), folder / "mirror.log"):
            await _wait_for_mirror_progress(new)
        note("killed the mirror")
        await failover_routing.extend(old)
        await stack.enter_async_context(
            _run_in_background(command, _admin_certificate_file(standby), folder / "mirror.log")
        )
        for cluster, client in ((standby, new), (source, old)):
            await _wait_for_mirror_progress(new)
            leader = (await client.admin.describe_topic(TOPIC)).partitions[0].leader
            await cluster.kill(next((node for node in cluster.nodes if node == leader), cluster.nodes[0]))
            note(f"killed a leader of the {cluster.config.cluster}")
        await _wait_for_mirror_progress(new)
        await asyncio.gather(*map(source.kill, source.running))
        note("killed all nodes of the source")
        await _cancel_tasks(applications)
        for topic in await new.admin.list_topics():
            await Destination(new).promote(topic.name)
        note("promoted the topics")
        await _resume_after_failover(new, history)
        history.problems = await failover_routing.problems(new) + await _tls_problems(standby)
    return history


def _configure_cluster(
    launch: Callable[[ClusterConfig], NodeProcesses], folder: Path, name: str, advertised: list[int] | list[None]
) -> NodeProcesses:
    (folder / name).mkdir(parents=True)
    nodes = []
    for number, port in enumerate(advertised, 1):
        client, peer, http = free_ports(3)
        nodes.append(entry(number, folder / name, (client, peer, http), advertised_client_port=port))
    return launch(secured_config(make_config_for_nodes(name, tuple(nodes)), folder / name))


def _admin_certificate_file(cluster: NodeProcesses) -> Path:
    """Return the file with the certificate and key of the cluster's administrator."""
    assert cluster.config.tls is not None
    return cluster.config.tls.ca.with_name(ADMIN_FILE)


async def _tls_problems(standby: NodeProcesses) -> list[str]:
    """Return a sentence for each client that the destination serves although it must not."""
    assert standby.config.tls is not None
    problems = []
    for what, tls in (("without TLS", None), ("without a certificate", standby.config.tls.ca)):
        with suppress(RaftmqError):
            async with connect(_addresses(_client_ports(standby)), tls=tls, connect_timeout_ms=REJECTION_MS) as client:
                await client.admin.list_topics()
                problems.append(f"the destination served a client {what}")
    return problems


def _client_ports(cluster: NodeProcesses) -> list[int]:
    return [node.client_port for node in cluster.config.nodes]


def _addresses(ports: list[int]) -> str:
    return ",".join(f"{HOST}:{port}" for port in ports)


async def _round_trip_ms(addresses: str, certificate: Path) -> float:
    """Return the time of the fastest of several calls, which proves that the link is slow."""
    times = []
    async with connect(addresses, tls=certificate) as client:
        for _ in range(9):
            began = time.monotonic()
            await client.admin.list_topics()
            times.append(time.monotonic() - began)
    return min(times) * 1000


@asynccontextmanager
async def _run_in_background(command: list[str], certificate: Path, log: Path) -> AsyncIterator[None]:
    """Run a command with a client certificate, and kill it with SIGKILL at the end of the block."""
    environment = os.environ | {"RAFTMQ_TLS": str(certificate)}
    with log.open("ab") as output:
        process = await asyncio.create_subprocess_exec(*command, stdout=output, stderr=output, env=environment)
    try:
        yield
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def _cancel_tasks(tasks: list[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def _wait_for_mirror_progress(client: Client) -> None:
    """Wait until the mirror has advanced the consumer group's committed offsets by `STEP_RECORDS` records in total."""
    first = None
    while True:
        with suppress(RaftmqError):
            copied = sum(committed.offset for committed in (await client.groups.committed(CONSUMER_GROUP)).values())
            first = copied if first is None else first
            if copied >= first + STEP_RECORDS:
                return
        await asyncio.sleep(0.1)


# -- the applications ------------------------------------------------------------------------------------------------


async def _produce(client: Client, history: FailoverHistory) -> None:
    """Write transactions, and abort every third."""
    for number in count():
        values = [b"%d.%d" % (number, position) for position in range(10)]
        with suppress(RaftmqError, Abort):
            async with client.transaction("producer") as transaction:
                for position, value in enumerate(values):
                    await transaction.send(TOPIC, value, partition=position % PARTITIONS)
                await asyncio.sleep(0.05)
                if number % 3 == 1:
                    history.aborted.update(values)
                    raise Abort
            history.committed.update(values)


async def _consume(client: Client, history: FailoverHistory) -> None:
    async with client.consumer(TOPIC, group=CONSUMER_GROUP, start="earliest", commit_interval_ms=200) as consumer:
        async for record in consumer:
            history.consumed[record.partition, record.offset] = record.value or b""


async def _run_queue_worker(client: Client, history: FailoverHistory) -> None:
    async with client.queue(TOPIC, QUEUE_GROUP, lease_ms=2_000) as worker:
        async for message in worker:
            history.worked.add((message.partition, message.offset))
            with suppress(RaftmqError):
                await message.ack()


async def _resume_after_failover(client: Client, history: FailoverHistory) -> None:
    """Resume work on the mirrored topic after failover: read it, write a final record to each partition, and run the
    consumer group and the work queue until they have processed those records.
    """
    history.copied_ends = {bounds.partition: bounds.high_watermark for bounds in await client.list_offsets(TOPIC)}
    async with client.consumer(TOPIC, start="earliest", until="high_watermark") as reader:
        history.copied = {(record.partition, record.offset): record.value or b"" async for record in reader}
    async with client.producer(TOPIC) as producer:
        for partition in range(PARTITIONS):
            history.written_after[partition] = (await producer.send(b"last", partition=partition)).offset
    async with client.consumer(TOPIC, group=CONSUMER_GROUP, start="earliest") as consumer:
        async for record in consumer:
            history.consumed_after.add((record.partition, record.offset))
            if history.consumed_after.issuperset(history.written_after.items()):
                break
    async with client.queue(TOPIC, QUEUE_GROUP) as worker:
        while any(counts.backlog for counts in (await client.queues.describe_group(TOPIC, QUEUE_GROUP))[1]):
            while (message := await worker.get(200)) is not None:
                history.worked_after.add((message.partition, message.offset))
                await message.ack()
