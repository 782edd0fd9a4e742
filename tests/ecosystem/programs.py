"""Starts programs beside a cluster, waits for what they do, and reads what they leave in topics."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from pathlib import Path

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from raftmq.cli.local_cluster import LocalCluster
from raftmq.common.ids import NodeId
from tests.ecosystem import installed

WAIT_S = 300
"""For whatever is waited for. It is for a program that is stuck, not for a slow machine."""
LOOKS_S = 0.5
FED, FEEDS_S = 10, 0.02
"""The number of records, and their interval, that keep a program busy."""
LAST_WORDS = 5_000
"""Characters of a program's log that are shown where a test failed."""


class Program:
    """A process with a log."""

    def __init__(self, command: Sequence[str | Path], log: Path, variables: Mapping[str, str]) -> None:
        self.log = log
        with log.open("wb") as output:
            self._process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                cwd=log.parent,
                env={**os.environ, **variables},
                start_new_session=True,
            )

    def kill(self) -> None:
        """Kill the process and its children."""
        if self._process.poll() is None:
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait(WAIT_S)

    def stop(self) -> None:
        """Send SIGTERM, and wait until the process exits."""
        self._process.terminate()
        self._process.wait(WAIT_S)

    async def until(self, condition: Callable[[], object]) -> None:
        """Wait until `condition`, which may block, is true. Fail if the program exits first."""
        async with asyncio.timeout(WAIT_S):
            while not await asyncio.to_thread(condition):
                assert self._process.poll() is None, f"it ended with {self._process.returncode}"
                await asyncio.sleep(LOOKS_S)

    async def works_through(
        self,
        kill: Callable[[], Awaitable[NodeId]],
        first: int,
        feed: Callable[[range], None],
        has_done: Callable[[int], bool],
    ) -> tuple[NodeId, int]:
        """Kill a node while the program is busy.

        The program is fed consecutive numbers from `first` without a pause, until it has processed some that were fed
        after the kill. `has_done` returns whether all numbers below its argument are processed. Once all are, return
        the killed node and the next unused number.
        """
        fed = first
        is_enough = False

        async def feeding() -> None:
            nonlocal fed
            while not is_enough:
                await asyncio.to_thread(feed, range(fed, fed + FED))
                fed += FED
                await asyncio.sleep(FEEDS_S)

        async with asyncio.TaskGroup() as beside:
            beside.create_task(feeding())
            await self.until(lambda: has_done(first + FED))
            killed = await kill()
            later = fed + 2 * FED
            await self.until(lambda: has_done(later))
            is_enough = True
        await self.until(lambda: has_done(fed))
        return killed, fed


class Programs:
    """The programs of one test. Their logs are shown if it fails."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._started: list[Program] = []

    def folder(self) -> Path:
        """Create an empty folder."""
        folder = self._directory / f"{len(list(self._directory.iterdir()))}"
        folder.mkdir()
        return folder

    def start(self, *command: str | Path, **variables: str) -> Program:
        program = Program(command, self.folder() / "log", variables)
        self._started.append(program)
        return program

    def start_java(self, project: str, main: str | Path, settings: Mapping[str, object]) -> Program:
        """Run a class that is in the jars of `project`, or a source file. Its argument is a file with `settings`."""
        file = self.folder() / "settings.properties"
        file.write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
        options = ["-cp", f"{installed.jars(project)}/*", "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"]
        return self.start(*installed.java(), *options, main, file)

    def end(self) -> None:
        for program in self._started:
            program.kill()
            print(f"--- {program.log}", program.log.read_text(errors="replace")[-LAST_WORDS:], sep="\n")


def bootstrap(cluster: LocalCluster) -> str:
    return ",".join(f"127.0.0.1:{node.kafka_port}" for node in cluster.config.nodes)


def settings(cluster: LocalCluster, **more: object) -> dict[str, object]:
    """Return the settings for a Kafka client in this process. An underscore in a name stands for a dot."""
    quiet = {"log_level": 0}  # the death of a node is no news here
    return {"bootstrap.servers": bootstrap(cluster), **quiet, **{key.replace("_", "."): more[key] for key in more}}


def create(cluster: LocalCluster, *topics: str) -> None:
    """Create topics with three partitions each."""
    admin = AdminClient(settings(cluster))
    for made in admin.create_topics([NewTopic(topic, 3, 3) for topic in topics]).values():
        made.result(WAIT_S)


async def kill_leader(cluster: LocalCluster, topic: str) -> NodeId:
    """Kill the node that leads the topic's first partition, and return it."""
    known = await asyncio.to_thread(AdminClient(settings(cluster)).list_topics, topic, WAIT_S)
    leader = NodeId(known.topics[topic].partitions[0].leader)
    await cluster.kill(leader)
    return leader


def write(cluster: LocalCluster, topic: str, records: Iterable[tuple[str | None, str]]) -> None:
    """Produce each key and value exactly once."""
    errors: list[KafkaError] = []
    producer = Producer(settings(cluster, enable_idempotence=True))
    for key, value in records:
        producer.produce(topic, value, key, on_delivery=lambda error, _: error and errors.append(error))
        producer.poll(0)
    assert (producer.flush(WAIT_S), errors) == (0, [])


def read(cluster: LocalCluster, topic: str, group: str = "") -> list[Message]:
    """Return a topic's committed records, ordered by partition and offset.

    With a `group`, start at its committed offsets, and commit the end afterwards.
    """
    options = {"enable_auto_commit": False, "auto_offset_reset": "earliest", "isolation_level": "read_committed"}
    # The end is reported only after a fetch has waited for more.
    ends = {"enable_partition_eof": True, "fetch_wait_max_ms": 10}
    reader = Consumer(settings(cluster, group_id=group or "none", **options, **ends))
    found: list[Message] = []
    end_s = time.monotonic() + WAIT_S
    try:
        left = set(reader.list_topics(topic, WAIT_S).topics[topic].partitions)
        if group:
            reader.subscribe([topic])
        else:
            reader.assign([TopicPartition(topic, partition, 0) for partition in left])
        while left:
            assert time.monotonic() < end_s, f"partitions {left} of {topic} have not been read to their end"
            for message in reader.consume(1_000, 0.1):
                error = message.error()
                if error is None:
                    found.append(message)
                elif error.code() == KafkaError._PARTITION_EOF:
                    left.discard(message.partition())
                else:
                    raise KafkaException(error)
        if group:
            reader.commit(asynchronous=False)
    finally:
        reader.close()
    return sorted(found, key=lambda message: (message.partition(), message.offset()))


def has_offsets(cluster: LocalCluster, topic: str, group: str) -> bool:
    """Return whether a group has a committed offset above zero in the topic."""
    reader = Consumer(settings(cluster, group_id=group))
    try:
        partitions = reader.list_topics(topic, WAIT_S).topics[topic].partitions
        found = reader.committed([TopicPartition(topic, partition) for partition in partitions], WAIT_S)
    finally:
        reader.close()
    return any(partition.offset > 0 for partition in found)
