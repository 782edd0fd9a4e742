"""What a workload knows of a running cluster. Each workload has a process of its own, so this can be pickled."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

import psutil

NODES = 3
TIMEOUT_S = 120
"""How long a workload waits for anything before it fails."""


class WrongResult(Exception):
    """A workload has lost or repeated a record, or its program has failed."""


def expect(is_right: object, complaint: str) -> None:
    if not is_right:
        raise WrongResult(complaint)


def value_of(number: int) -> bytes:
    """Return a value of 100 bytes that shows its record's number."""
    return b"%0100d" % number


def expect_each_once(values: Sequence[bytes | None], count: int) -> None:
    """Check that `values` are those of the first `count` records, in any order."""
    numbers = sorted(int(value or -1) for value in values)
    expect(numbers == list(range(count)), f"{len(numbers)} of {count} records were read, {len(set(numbers))} distinct")


def new_name() -> str:
    """Return an unused name for a topic, queue, exchange or group."""
    return f"t{time.time_ns()}"


def cpu_seconds(pids: Iterable[int]) -> float:
    """Return the CPU time that these processes and their running descendants have used."""
    return sum(sum(process.cpu_times()[:2]) for pid in pids for process in _process_tree(pid))


def _process_tree(pid: int) -> list[psutil.Process]:
    process = psutil.Process(pid)
    return [process, *process.children(recursive=True)]


@dataclass
class Usage:
    """The seconds that a block has taken."""

    elapsed_s: float = 0.0
    nodes_cpu_s: float = 0.0
    client_cpu_s: float = 0.0

    def microseconds_each(self, operations: int) -> tuple[float, float]:
        """Return the CPU time of the client and the nodes, and the elapsed time, for one operation."""
        return (self.nodes_cpu_s + self.client_cpu_s) / operations * 1e6, self.elapsed_s / operations * 1e6


@dataclass(frozen=True)
class Cluster:
    pids: Sequence[int]
    addresses: Mapping[str, Sequence[str]]
    """Each node's ``host:port`` by protocol: grpc, kafka, amqp or nats."""

    def bootstrap(self, protocol: str) -> str:
        return ",".join(self.addresses[protocol])

    def cpu_s(self) -> float:
        return cpu_seconds(self.pids)

    def memory_bytes_max(self) -> int:
        """Return the resident memory of the largest node."""
        return max(sum(process.memory_info().rss for process in _process_tree(pid)) for pid in self.pids)

    @contextmanager
    def measure(self) -> Iterator[Usage]:
        """The result is filled in when the block ends. Reading the nodes' CPU time is not part of it."""
        usage = Usage()
        nodes_cpu_s, client_cpu_s, began_s = self.cpu_s(), time.process_time(), time.perf_counter()
        yield usage
        usage.elapsed_s = time.perf_counter() - began_s
        usage.client_cpu_s = time.process_time() - client_cpu_s
        usage.nodes_cpu_s = self.cpu_s() - nodes_cpu_s

    def wait_until_quiet(self) -> None:
        """Let the nodes finish what the last workload has left to do, for at most five seconds."""
        for _ in range(10):
            with self.measure() as usage:
                time.sleep(0.5)
            if usage.nodes_cpu_s < 0.3 * usage.elapsed_s:
                return
