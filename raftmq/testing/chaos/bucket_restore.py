"""An experiment that deletes the disks of all nodes under load, and restores the cluster from a bucket alone.

    producer, worker ──> three nodes ──> raftmq backup --every ──> SeaweedFS ──> raftmq restore ──> three new nodes

Before the loss, the backup and a node are killed and restarted, and the store hangs for a while. Chains are short, so
that they also start and expire during the run. The engine of the other experiments cannot replace its cluster, so this
one has its own.
"""

from __future__ import annotations

import asyncio
import os
import random
import secrets
import shutil
import signal
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path

from raftmq import config
from raftmq.client import Client, connect
from raftmq.config import ClusterConfig
from raftmq.errors import RaftmqError
from raftmq.testing import seaweedfs
from raftmq.testing.clients.producer import Abort
from raftmq.testing.cluster_launcher import (
    PORTS,
    NodeProcesses,
    bootstrap_addresses,
    configuration,
    free_ports,
    running_cluster,
)

TOPIC = "payments"
QUEUE_GROUP = "booking"
PARTITIONS = 3
RECORDS_PER_TRANSACTION = 6
INTERVAL_S = 3
URL = f"s3://{seaweedfs.BUCKET}/backups"
LIMIT_S = 300.0
"""The time after which a run that has not finished fails."""


class CommandFailed(Exception):
    """A raftmq command that the experiment ran has failed."""


@dataclass(slots=True)
class RestoreHistory:
    """What the clients observed before the loss and after the restore. A record's value is "TRANSACTION.POSITION"."""

    committed: dict[int, float] = field(default_factory=dict)
    """The time at which the commit of each transaction was confirmed."""
    aborted: set[int] = field(default_factory=set)
    received: set[bytes] = field(default_factory=set)
    acknowledged: dict[bytes, float] = field(default_factory=dict)
    """The time at which the acknowledgement of each message was confirmed."""
    lost_at: float = 0.0
    restored: list[bytes] = field(default_factory=list)
    received_after: set[bytes] = field(default_factory=set)

    @property
    def transactions(self) -> Counter[int]:
        """The number of restored records of each transaction."""
        return Counter(int(value.partition(b".")[0]) for value in self.restored)

    @property
    def data_loss_window_s(self) -> float:
        """How long before the loss the oldest commit or acknowledgement that was not restored had been confirmed."""
        restored = self.transactions
        times = [at for number, at in self.committed.items() if number not in restored]
        times += [at for value, at in self.acknowledged.items() if value in self.received_after]
        return self.lost_at - min(times, default=self.lost_at)

    def violations(self) -> list[str]:
        """Return a sentence for each property that does not hold."""
        restored = self.transactions
        values = set(self.restored)
        counts = {
            "transactions are partial": sum(size < RECORDS_PER_TRANSACTION for size in restored.values()),
            "aborted transactions were restored": len(self.aborted & restored.keys()),
            "records were restored twice": len(self.restored) - len(values),
            "restored messages never reached the queue group": len(values - self.received - self.received_after),
        }
        too_much = [f"more than two intervals of {INTERVAL_S} s were lost"] * (self.data_loss_window_s > 2 * INTERVAL_S)
        return [f"{number} {what}" for what, number in counts.items() if number] + too_much

    def summary(self) -> str:
        return (
            f"{len(self.committed.keys() & self.transactions.keys())} of {len(self.committed)} committed transactions "
            f"were restored. The last {self.data_loss_window_s:.1f} s were lost, with a restore point every "
            f"{INTERVAL_S} s. The queue group repeated {len(self.received_after & self.acknowledged.keys())} of "
            f"{len(self.acknowledged)} acknowledged messages."
        )


@dataclass(frozen=True)
class CliRunner:
    """Runs raftmq commands with further environment variables and options, and logs their errors in `folder`."""

    python: str
    folder: Path
    environment: Mapping[str, str]
    options: tuple[str, ...] = ()

    @asynccontextmanager
    async def run_in_background(self, *arguments: str) -> AsyncIterator[asyncio.StreamReader]:
        """Yield the output of a command, and kill it with SIGKILL at the end of the block."""
        process = await self._start(*arguments)
        assert process.stdout is not None
        try:
            yield process.stdout
        finally:
            with suppress(ProcessLookupError):
                process.kill()
            await process.communicate()

    async def run(self, *arguments: str) -> None:
        process = await self._start(*arguments)
        output, _ = await process.communicate()
        if process.returncode:
            (self.folder / f"{arguments[0]}.out").write_bytes(output)
            raise CommandFailed(f"'raftmq {arguments[0]}' exited with {process.returncode}")

    async def _start(self, *arguments: str) -> asyncio.subprocess.Process:
        command = [self.python, "-m", "raftmq", *arguments, *self.options]
        with (self.folder / f"{arguments[0]}.log").open("ab") as log:
            return await asyncio.create_subprocess_exec(
                *command, stdout=asyncio.subprocess.PIPE, stderr=log, env={**os.environ, **self.environment}
            )


async def run(
    folder: Path,
    python: str,
    weed: str,
    launch: Callable[[ClusterConfig], NodeProcesses],
    note: Callable[[str], None],
    ports: range = PORTS,
) -> RestoreHistory:
    """Run the experiment in `folder`, and report each step through `note`. Raises TimeoutError and CommandFailed."""
    history = RestoreHistory()
    for name in ("old", "new"):
        (folder / name).mkdir(parents=True)
    (folder / "backup.key").write_text(secrets.token_hex(32))
    with seaweedfs.running_seaweedfs(weed, folder / "store", free_ports(seaweedfs.PORT_COUNT, ports)) as store:
        commands = CliRunner(python, folder, store.environment, ("--key-file", str(folder / "backup.key")))
        async with asyncio.timeout(LIMIT_S):
            async with running_cluster(launch(configuration("old", folder / "old", within=ports))) as old:
                await _run_until_cluster_loss(old, commands, store.pid, history, note)
            for node in old.nodes:
                shutil.rmtree(old.config.node(node).data_directory)
            note("killed the backup and all nodes, and deleted their disks")
            new = configuration("new", folder / "new", within=ports)
            (folder / "new/cluster.yml").write_text(config.dump(new))
            await commands.run("verify", URL)
            await commands.run("restore", URL, "--config", str(folder / "new/cluster.yml"))
            note("restored a new cluster from the bucket")
            async with running_cluster(launch(new)) as cluster, connect(bootstrap_addresses(cluster)) as client:
                await _resume_after_restore(client, history)
    return history


async def _run_until_cluster_loss(
    cluster: NodeProcesses, commands: CliRunner, store_pid: int, history: RestoreHistory, note: Callable[[str], None]
) -> None:
    chain = f"{4 * INTERVAL_S}s"
    backup = ["backup", URL, "--bootstrap", bootstrap_addresses(cluster)]
    backup += ["--every", f"{INTERVAL_S}s", "--full-every", chain, "--keep", f"{INTERVAL_S}s"]
    async with AsyncExitStack() as stack:
        client = await stack.enter_async_context(connect(bootstrap_addresses(cluster)))
        await client.admin.create_topic(TOPIC, partitions=PARTITIONS)
        await client.queues.set_group(TOPIC, QUEUE_GROUP)
        applications = [asyncio.create_task(work(client, history)) for work in (_produce, _run_queue_worker)]
        try:
            async with commands.run_in_background(*backup) as points:
                await _wait_for_restore_points(points, 2)
            note("killed the backup")
            points = await stack.enter_async_context(commands.run_in_background(*backup))
            await cluster.kill(node := random.choice(cluster.nodes))
            note(f"killed node {node}")
            await _wait_for_restore_points(points, 2)
            await cluster.start(node)
            os.kill(store_pid, signal.SIGSTOP)
            await asyncio.sleep(2 * INTERVAL_S)
            os.kill(store_pid, signal.SIGCONT)
            note("restarted the node, and let the store hang for two intervals")
            await _wait_for_restore_points(points, 5)
            await asyncio.sleep(random.uniform(0, INTERVAL_S))
            await asyncio.gather(*map(cluster.kill, cluster.running))
            history.lost_at = time.monotonic()
        finally:
            await _cancel_tasks(applications)


async def _cancel_tasks(tasks: Collection[asyncio.Task[None]]) -> None:
    """Cancel tasks until they have ended, because their clean-up would wait minutes for a cluster that is gone."""
    while running := [task for task in tasks if not task.done()]:
        for task in running:
            task.cancel()
        await asyncio.wait(running, timeout=0.1)
    await asyncio.gather(*tasks, return_exceptions=True)


async def _wait_for_restore_points(output: asyncio.StreamReader, number: int) -> None:
    for _ in range(number):
        if not await output.readline():
            raise CommandFailed("'raftmq backup' has exited")


async def _produce(client: Client, history: RestoreHistory) -> None:
    """Write transactions to all partitions, and abort every third."""
    for number in count():
        with suppress(RaftmqError, Abort):
            async with client.transaction("producer") as transaction:
                for position in range(RECORDS_PER_TRANSACTION):
                    sent = await transaction.send(TOPIC, b"%d.%d" % (number, position), partition=position % PARTITIONS)
                await sent
                if number % 3 == 1:
                    history.aborted.add(number)
                    raise Abort
            history.committed[number] = time.monotonic()
        await asyncio.sleep(0.02)


async def _run_queue_worker(client: Client, history: RestoreHistory) -> None:
    async with client.queue(TOPIC, QUEUE_GROUP, lease_ms=2_000) as worker:
        async for message in worker:
            history.received.add(message.value or b"")
            with suppress(RaftmqError):
                await message.ack()
                history.acknowledged[message.value or b""] = time.monotonic()


async def _resume_after_restore(client: Client, history: RestoreHistory) -> None:
    """Read the restored topic, commit a new transaction, and drain the queue."""
    async with client.consumer(TOPIC, start="earliest", until="high_watermark") as reader:
        history.restored = [record.value or b"" async for record in reader]
    async with client.transaction("producer") as transaction:
        for partition in range(PARTITIONS):
            await transaction.send(TOPIC, b"new", partition=partition)
    async with client.queue(TOPIC, QUEUE_GROUP) as worker:
        while any(counts.backlog for counts in (await client.queues.describe_group(TOPIC, QUEUE_GROUP))[1]):
            while (message := await worker.get(200)) is not None:
                history.received_after.add(message.value or b"")
                await message.ack()
