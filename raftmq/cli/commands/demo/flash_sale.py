"""``raftmq demo flash-sale`` sends ten times the load that workers can process to a topic with a backlog limit.

buyers, 10 x the rate ──> topic, limited backlog ──> workers, at their own rate
          <── QUEUE_FULL, retry soon ──┘
"""

from __future__ import annotations

import asyncio
import urllib.request
from collections import Counter
from dataclasses import asdict, dataclass, field

from rich.console import RenderableType

import raftmq
from raftmq.cli.commands.bench import resource_usage
from raftmq.cli.commands.demo.delivery_verification import Check, report
from raftmq.cli.commands.demo.progress import View
from raftmq.cli.local_cluster import LocalCluster
from raftmq.client.net.connection import Address, NodeChannel
from raftmq.client.queues.message import QueueMessage
from raftmq.common import rpc_methods
from raftmq.common.tls.client import Credentials
from raftmq.errors import Outcome, RaftmqError
from raftmq.v1 import broker_pb2, types_pb2

TOPIC = "flash-sale"
WORKERS = "checkout"
PARTITIONS = 3
DEPTH = 500
"""The depth limit of a partition, in records."""
DRAIN_PER_S = 200
RUSH = 10
RECORD_BYTES = 500
BASKET = 20
"""The number of records in a request."""
CONCURRENCY = 16
"""The number of messages that the workers process concurrently."""
PRODUCE_TIMEOUT_MS = 60_000
GROWTH_MAX_MIB = 64
"""The maximum growth of a node's memory, regardless of the load."""


@dataclass(slots=True)
class SaleResults:
    """The results of the flash sale demo, which overloads a topic. Records are identified by their sequence numbers."""

    seconds: int
    offered: int = 0
    accepted: set[int] = field(default_factory=set)
    refused: int = 0
    """The number of records that were rejected, and so certainly not stored."""
    untimely: int = 0
    """The number of rejections that had no retry-after time."""
    doubtful: set[int] = field(default_factory=set)
    reasons: Counter[str] = field(default_factory=Counter)
    served: set[int] = field(default_factory=set)
    memory_before: dict[int, int] = field(default_factory=dict)
    memory_peak: dict[int, int] = field(default_factory=dict)
    """The peak resident memory of each node, in MiB."""
    deepest: int = 0
    checks: list[Check] = field(default_factory=list)

    @property
    def passed(self) -> bool:
        return all(check.passed for check in self.checks)

    def as_json(self) -> dict[str, object]:
        return {
            "offered": self.offered,
            "accepted": len(self.accepted),
            "refused": self.refused,
            "unknown": len(self.doubtful),
            "reasons": self.reasons,
            "deepest": self.deepest,
            "memory_before_mib": self.memory_before,
            "memory_peak_mib": self.memory_peak,
            "checks": [asdict(check) for check in self.checks],
            "passed": self.passed,
        }

    def render(self) -> RenderableType:
        figures = (
            ("workers' rate", f"{DRAIN_PER_S:,} records/s"),
            ("offered", f"{self.offered / self.seconds:,.0f} records/s"),
            ("offered in all", f"{self.offered:,}"),
            ("accepted", f"{len(self.accepted):,}"),
            ("refused", f"{self.refused:,}"),
            ("deepest partition", f"{self.deepest:,} records of {DEPTH:,}"),
        )
        claim = "the overload was rejected explicitly, and memory stayed flat"
        return report(f"{self.seconds} s of a flash sale", figures, self.checks, claim)


class FlashSale:
    """Runs the flash sale demo, which sends a topic ten times the load that its consumers can process."""

    def __init__(self, cluster: LocalCluster, seconds: int, view: View) -> None:
        self._cluster = cluster
        self._view = view
        self._results = SaleResults(seconds)
        self._overload_ended = asyncio.Event()
        """This is set when the overload ends. The workers then drain the backlog as fast as they can."""
        self._all_served = asyncio.Event()
        self._due = 0.0

    async def run(self) -> SaleResults:
        """Run the flash sale demo. Raises RaftmqError if the cluster does not respond."""
        async with raftmq.connect(self._cluster.bootstrap, tls=self._cluster.config.client_tls) as client:
            await client.admin.create_topic(TOPIC, partitions=PARTITIONS, max_depth_records=DEPTH)
            tasks = {
                asyncio.create_task(self._run_queue_worker(client)),
                asyncio.create_task(self._monitor_memory_and_backlog()),
            }
            try:
                await self._send_overload()
                self._view.print_event("the overload is over: the workers are draining the backlog")
                self._overload_ended.set()
                self._signal_if_all_served()
                async with asyncio.timeout(120):
                    await self._all_served.wait()
            except TimeoutError:
                self._view.print_event("accepted records were not processed", style="red")
            finally:
                for task in tasks:
                    task.cancel()
                await asyncio.wait(tasks)
        self._check_outcome()
        return self._results

    # -- buyers --------------------------------------------------------------------------------------------------------

    async def _send_overload(self) -> None:
        """Send records at ten times the rate that the consumers can process, without waiting for earlier sends to
        finish.
        """
        sale = self._results
        loop = asyncio.get_running_loop()
        tls = self._cluster.config.client_tls
        credentials = None if tls is None else Credentials(tls)
        nodes = [
            NodeChannel(Address(node.host, node.client_port), credentials=credentials)
            for node in self._cluster.config.nodes
        ]
        await asyncio.gather(*(self._offer_batch(node, partition) for partition, node in enumerate(nodes)))
        sale.memory_before = self._memory_mib_by_node()
        self._view.print_event(
            f"{DRAIN_PER_S * RUSH:,} records/s are offered, {DRAIN_PER_S:,} records/s can be processed"
        )
        began = loop.time()
        calls = sale.seconds * DRAIN_PER_S * RUSH // BASKET
        offers = []
        for turn in range(calls):
            offers.append(
                asyncio.create_task(self._offer_batch(nodes[turn % len(nodes)], turn // len(nodes) % PARTITIONS))
            )
            await asyncio.sleep(max(0.0, began + (turn + 1) * BASKET / DRAIN_PER_S / RUSH - loop.time()))
        await asyncio.gather(*offers)
        await asyncio.gather(*(node.close() for node in nodes))

    async def _offer_batch(self, node: NodeChannel, partition: int) -> None:
        """Send one batch of the demo's records without retries, and record whether it was accepted."""
        sale = self._results
        numbers = range(sale.offered, sale.offered + BASKET)
        sale.offered += BASKET
        records = [types_pb2.Record(value=str(number).encode().ljust(RECORD_BYTES)) for number in numbers]
        request = broker_pb2.ProduceRequest(topic=TOPIC, partition=partition % PARTITIONS, records=records)
        try:
            await node.call(rpc_methods.PRODUCE, request, timeout_ms=PRODUCE_TIMEOUT_MS)
        except RaftmqError as error:
            if error.outcome is Outcome.NOT_APPLIED:
                sale.refused += BASKET
                sale.reasons[error.reason] += BASKET
                sale.untimely += not error.retry_after_ms
            else:
                sale.doubtful.update(numbers)
        else:
            sale.accepted.update(numbers)

    # -- workers -------------------------------------------------------------------------------------------------------

    async def _run_queue_worker(self, client: raftmq.Client) -> None:
        async with client.queue(TOPIC, WORKERS, prefetch=CONCURRENCY) as worker:
            await worker.run(self._handle_message, concurrency=CONCURRENCY)

    async def _handle_message(self, message: QueueMessage) -> None:
        now = asyncio.get_running_loop().time()
        self._due = max(self._due + 1 / DRAIN_PER_S, now - 0.1)
        if not self._overload_ended.is_set():
            await asyncio.sleep(max(0.0, self._due - now))
        self._results.served.add(int(message.value or b"-1"))
        self._signal_if_all_served()

    def _signal_if_all_served(self) -> None:
        if self._overload_ended.is_set() and self._results.accepted <= self._results.served:
            self._all_served.set()

    # -- watchers ------------------------------------------------------------------------------------------------------

    async def _monitor_memory_and_backlog(self) -> None:
        sale = self._results
        turn = 0
        while True:
            await asyncio.sleep(0.5)
            for node, resident in self._memory_mib_by_node().items():
                sale.memory_peak[node] = max(resident, sale.memory_peak.get(node, 0))
            sale.deepest = max(sale.deepest, await asyncio.to_thread(self._largest_backlog))
            turn += 1
            if turn % 4 == 0:
                memory = " ".join(str(mib) for mib in self._memory_mib_by_node().values())
                self._view.print_event(
                    f"offered {sale.offered:,}, accepted {len(sale.accepted):,}, refused {sale.refused:,}, "
                    f"served {len(sale.served):,}; nodes have {memory} MiB"
                )

    def _largest_backlog(self) -> int:
        """Return the largest backlog of any partition, in records, according to the nodes' metrics."""
        deepest = 0.0
        for node in self._cluster.config.nodes:
            with urllib.request.urlopen(f"http://{node.host}:{node.http_port}/metrics", timeout=10) as answer:
                lines = answer.read().decode().splitlines()
            answered = (line for line in lines if line.startswith("raftmq_partition_depth_records{"))
            deepest = max([deepest, *(float(line.rsplit(" ", 1)[1]) for line in answered)])
        return int(deepest)

    def _memory_mib_by_node(self) -> dict[int, int]:
        pids = {int(node): self._cluster.pid(node) for node in self._cluster.nodes}
        return {node: resource_usage.read(pid).memory_bytes >> 20 for node, pid in pids.items() if pid is not None}

    def _check_outcome(self) -> None:
        sale = self._results
        lost = sale.accepted - sale.served
        strange = sale.served - sale.accepted - sale.doubtful
        growth = {node: sale.memory_peak[node] - mib for node, mib in sale.memory_before.items()}
        answered = len(sale.accepted) + sale.refused + len(sale.doubtful)
        sale.checks = [
            Check("the load exceeded the topic's capacity", sale.refused > 0, f"{sale.refused:,} refused"),
            Check(
                "every record was answered",
                answered == sale.offered,
                f"{len(sale.accepted):,} accepted + {sale.refused:,} refused + {len(sale.doubtful):,} unknown "
                f"= {sale.offered:,} offered",
            ),
            Check(
                "rejections have a reason and a retry-after time",
                set(sale.reasons) <= {"QUEUE_FULL"} and not sale.untimely,
                ", ".join(f"{count:,} {reason}" for reason, count in sorted(sale.reasons.items())),
            ),
            Check("nothing accepted was lost", not lost, f"{len(sale.accepted):,} accepted, {len(lost)} not served"),
            Check(
                "nothing refused was served",
                not strange,
                f"{len(sale.served):,} served, {len(strange)} of them refused",
            ),
            Check("no partition exceeded its depth limit", sale.deepest <= DEPTH, f"{sale.deepest:,} of {DEPTH:,}"),
            Check(
                "memory was flat",
                max(growth.values()) <= GROWTH_MAX_MIB,
                f"at most {max(growth.values())} MiB more than before, {GROWTH_MAX_MIB} MiB are allowed",
            ),
        ]
