"""The tables of the manual, with the workloads that fill them."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from tools.compare import client_programs, install, kafka_calls, kafka_tools, languages, perf_test, python_workloads
from tools.compare.brokers import BROKERS, KAFKA, NATS, RABBITMQ, RAFTMQ
from tools.compare.clients import amqp_client, kafka_client, nats_client, raftmq_client
from tools.compare.cluster import Cluster

Program = Callable[[Cluster], Coroutine[Any, Any, Sequence[float]]]
"""Returns a figure for each row of its workload."""


@dataclass(frozen=True)
class Row:
    title: str
    unit: str

    @property
    def is_rate(self) -> bool:
        """Whether more is better."""
        return self.unit.endswith("/s")


@dataclass(frozen=True)
class Workload:
    rows: Sequence[Row]
    programs: Mapping[str, Program]
    """The program of each column. A column that is not named after a broker is measured on raftmq."""
    needs_new_nodes: bool = False
    """Whether what other workloads leave behind would change its result, or the other way round."""


@dataclass(frozen=True)
class Table:
    name: str
    workloads: Sequence[Workload]
    prepare: Sequence[Callable[[], object]] = ()
    """Installs the programs that the workloads run."""

    @property
    def columns(self) -> list[str]:
        return list(dict.fromkeys(column for workload in self.workloads for column in workload.programs))


def broker_of(column: str) -> str:
    return column if column in BROKERS else RAFTMQ


_CLIENTS: Mapping[str, Any] = {
    RAFTMQ: raftmq_client.connect,
    KAFKA: kafka_client.connect,
    NATS: nats_client.connect,
    RABBITMQ: amqp_client.connect,
}


def _from_python(
    row: Row, program: Callable[..., Any], brokers: Sequence[str] = tuple(BROKERS), *, needs_new_nodes: bool = False
) -> Workload:
    return Workload([row], {broker: partial(program, _CLIENTS[broker]) for broker in brokers}, needs_new_nodes)


def _beside(peer: str, program: Program, *rows: Row) -> Workload:
    """The same program runs against raftmq and against `peer`."""
    return Workload(rows, {RAFTMQ: program, peer: program})


def _client_program(title: str, ours: Program, peer: str, theirs: Program) -> Workload:
    return Workload(
        [Row(f"{title}: CPU time", "µs"), Row(f"{title}: elapsed time", "µs")], {RAFTMQ: ours, peer: theirs}
    )


def _paced(queues: int, per_s: int) -> Workload:
    title = f"{per_s:,} messages/s over {queues} queues"
    rows = Row(f"{title}: median latency", "ms"), Row(f"{title}: CPU time of a message", "ms")
    return _beside(RABBITMQ, partial(perf_test.paced, queues=queues, per_s=per_s), *rows)


def _in_each_language(title: str, program: Callable[..., Any], **options: object) -> Workload:
    programs: dict[str, Program] = {language: partial(program, language, **options) for language in languages.PROGRAMS}
    return Workload([Row(title, "records/s")], programs)


def _waiting_reader(title: str, role: str) -> Workload:
    columns = languages.NO_READER, *languages.PROGRAMS
    programs: dict[str, Program] = {column: partial(languages.waiting_reader, column, role=role) for column in columns}
    return Workload([Row(title, "% of a core")], programs)


OVERVIEW = Table(
    "overview",
    [
        _from_python(Row("Produce from Python, record by record", "records/s"), python_workloads.produce),
        _from_python(
            Row("Receive and acknowledge in Python", "messages/s"),
            python_workloads.drain_queue,
            (RAFTMQ, NATS, RABBITMQ),
        ),
        _from_python(Row("Median latency of a single record", "ms"), python_workloads.single_record),
        _beside(
            KAFKA, partial(kafka_tools.produce, partitions=16), Row("Kafka's producer tool, 16 partitions", "records/s")
        ),
    ],
    [install.kafka_tools],
)
_PYTHON = Table(
    "python",
    [
        _from_python(
            Row("Produce in batches", "records/s"), partial(python_workloads.produce, in_batches=True), (RAFTMQ, KAFKA)
        ),
        _from_python(Row("64 callers, one record each", "records/s"), python_workloads.concurrent_callers),
        _from_python(Row("Read a backlog", "records/s"), python_workloads.read_backlog),
        _from_python(Row("CPU time of idle nodes", "% of a core"), python_workloads.idle_cpu, needs_new_nodes=True),
        _from_python(
            Row("Memory of a node a minute after a load", "MB"),
            python_workloads.memory_after_load,
            needs_new_nodes=True,
        ),
    ],
)
_KAFKA_TOOLS = Table(
    "kafka-tools",
    [
        _beside(KAFKA, partial(kafka_tools.produce, partitions=1), Row("Produce to 1 partition", "records/s")),
        _beside(
            KAFKA,
            partial(kafka_tools.produce, partitions=100, has_consumer=True),
            Row("Produce to 100 partitions, with a consumer", "records/s"),
        ),
        _beside(KAFKA, kafka_tools.read_backlog, Row("Read a backlog from 16 partitions", "records/s")),
        _beside(KAFKA, kafka_tools.end_to_end, Row("Mean end-to-end latency of a single record", "ms")),
        _beside(
            KAFKA,
            kafka_tools.paced_latency,
            Row("Acknowledgement at 1,500 records/s: median", "ms"),
            Row("Acknowledgement at 1,500 records/s: 99th percentile", "ms"),
        ),
    ],
    [install.kafka_tools],
)
_PERF_TEST = Table(
    "perf-test",
    [
        _beside(RABBITMQ, partial(perf_test.one_queue, size=1_024, window=200), Row("One queue", "messages/s")),
        _beside(
            RABBITMQ, partial(perf_test.one_queue, size=100_000, window=50), Row("One queue, 100 kB each", "messages/s")
        ),
        _beside(RABBITMQ, partial(perf_test.fan_out, queues=5), Row("Fan-out to 5 queues", "deliveries/s")),
        _beside(RABBITMQ, partial(perf_test.many_queues, queues=50), Row("50 queues", "messages/s")),
    ],
    [install.perf_test],
)
_LATENCY = Table(
    "latency", [_paced(100, 50), _paced(100, 300), _paced(100, 500), _paced(10, 1_000)], [install.perf_test]
)
_CLIENT_PROGRAMS = Table(
    "client-programs",
    [
        _client_program(
            "`for record in consumer`", client_programs.blocking_member, KAFKA, client_programs.kafka_member
        ),
        _client_program("`async for record in consumer`", client_programs.member, KAFKA, client_programs.kafka_member),
        _client_program(
            "The blocking `enqueue`", client_programs.blocking_enqueue, KAFKA, client_programs.kafka_enqueue
        ),
        _client_program("`async with message`", client_programs.worker_loop, RABBITMQ, client_programs.amqp_worker),
        _client_program(
            "The blocking `run`", client_programs.blocking_worker_run, RABBITMQ, client_programs.amqp_worker
        ),
        _client_program("`run` with `async def`", client_programs.worker_run, RABBITMQ, client_programs.amqp_worker),
        _client_program(
            "`publish` from 64 tasks", client_programs.publishers, RABBITMQ, client_programs.amqp_publishers
        ),
    ],
)
_KAFKA_CALLS = Table(
    "kafka-calls",
    [
        _beside(
            KAFKA,
            kafka_calls.look_up_by_time,
            Row("The first lookup by time among 300,000 records", "ms"),
            Row("A later lookup", "ms"),
        ),
        _beside(KAFKA, kafka_calls.delete_topics, Row("DeleteTopics, for each of 1,000 topics", "ms")),
    ],
)
_LANGUAGES = Table(
    "languages",
    [
        _in_each_language("A producer, 100 bytes", languages.produce, size=100, count=300_000),
        _in_each_language("A producer, 10,000 bytes", languages.produce, size=10_000, count=6_000),
        _in_each_language("A worker, 100 bytes", languages.read, role="work", size=100, count=30_000),
        _in_each_language("A worker, 10,000 bytes", languages.read, role="work", size=10_000, count=8_000),
        _in_each_language("A member, 100 bytes", languages.read, role="consume", size=100, count=300_000),
        _in_each_language("A member, 10,000 bytes", languages.read, role="consume", size=10_000, count=12_000),
    ],
    [install.build_language_clients],
)
_WAITING_READERS = Table(
    "waiting-readers",
    [_waiting_reader("One worker", "work"), _waiting_reader("One member", "consume")],
    [install.build_language_clients],
)

TABLES = {
    table.name: table
    for table in (
        OVERVIEW,
        _PYTHON,
        _KAFKA_TOOLS,
        _PERF_TEST,
        _LATENCY,
        _CLIENT_PROGRAMS,
        _KAFKA_CALLS,
        _LANGUAGES,
        _WAITING_READERS,
    )
}
