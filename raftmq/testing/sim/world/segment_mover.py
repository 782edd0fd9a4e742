"""Runs the real mover of segment files on a simulated node, one step at a time, as ``storage.checkpointer`` does."""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator, Iterator, Sequence
from dataclasses import dataclass, replace
from random import Random
from typing import TYPE_CHECKING

from raftmq.common.ids import Generation
from raftmq.core.records.log_entry import CHAIN_LOST, LogEntry
from raftmq.node.io_interfaces import StorageError, StorageExhausted, StorageStalled
from raftmq.node.storage.segments.appender import Appender, FileStep, OpenSegment
from raftmq.node.storage.segments.catalog import Segment
from raftmq.node.storage.segments.mover import TailMover
from raftmq.node.storage.segments.sizes import SegmentSizes
from raftmq.node.wiring import NodeCore
from raftmq.testing.sim.world.process import random_between

if TYPE_CHECKING:
    from raftmq.testing.sim.world.node import NodeProcess


@dataclass(frozen=True, slots=True)
class SegmentPlan:
    """How the nodes of one run use segment files, log summaries and background verification. Times are in
    microseconds."""

    sizes: SegmentSizes
    interval: int
    """The longest pause between two checkpoints."""
    enabled_after: int
    """Until then, logs grow in the database alone, as before an upgrade."""
    summary_every: int
    catalogs_terms: bool = True
    """Without this, the mover leaves the terms out of the catalog, as releases before 0.7.0 did."""

    def tune(self, node_core: NodeCore) -> None:
        node_core.replicas.summary_every = self.summary_every
        scrubber = node_core.scrubber
        scrubber.start_delay_s = 0.3
        scrubber.rest_s = 3.0
        scrubber.retry_s = 0.2


def draw_segment_plan(rng: Random) -> SegmentPlan | None:
    """Give most runs segment files that are small enough to fill, seal and remove many of them."""
    if rng.random() < 0.15:
        return None
    sizes = SegmentSizes(
        page_bytes=16,
        block_bytes=rng.choice((1, 400, 2_000)),
        move_bytes_min=rng.choice((1, 1, 500)),
        move_bytes_max=rng.choice((600, 5_000)),
        segment_bytes_min=rng.choice((500, 3_000)),
        segment_bytes_max=8_000,
    )
    interval = rng.choice((30_000, 200_000, 600_000))
    enabled_after = rng.choice((0, 0, 0, 2_000_000))
    summary_every = rng.choice((1, 4, 16))
    catalogs_terms = rng.choice((False, True))
    sizes = replace(sizes, direct_bytes_min=rng.choice((1, 100, 400, sizes.direct_bytes_min)))
    return SegmentPlan(sizes, interval, enabled_after, summary_every, catalogs_terms)


class _AppenderWithoutTerms(Appender):
    def append(
        self, generation: Generation, extended: OpenSegment | None, entries: Sequence[LogEntry]
    ) -> Generator[FileStep, None, Segment]:
        segment = yield from super().append(generation, extended, entries)
        return segment._replace(terms=b"", last_chain=CHAIN_LOST)


def omit_terms(mover: TailMover) -> None:
    """Make `mover` write the catalog rows of releases before 0.7.0."""
    mover._appender = _AppenderWithoutTerms(mover._store)


class SimCheckpointThread:
    """The checkpoint thread of one simulated process. Other threads run, and faults strike, between its steps."""

    def __init__(self, process: NodeProcess, plan: SegmentPlan, rng: Random, counts: Counter[str]) -> None:
        self._process = process
        self._plan = plan
        self._rng = rng
        self._counts = counts
        self._mover = TailMover(process.node.logs)
        if not plan.catalogs_terms:
            omit_terms(self._mover)
        self._steps: Iterator[FileStep] | None = None
        self._mover.examine_all()
        self._schedule_step(rng.randint(1, plan.interval))

    def _schedule_step(self, delay: int) -> None:
        self._process.agenda.after(delay, self._process.run_as_thread, self._step)

    def _checkpoint(self) -> Iterator[FileStep]:
        yield from self._mover.remove_garbage()
        if self._process.agenda.now >= self._plan.enabled_after:
            self._mover.enable()
        yield from self._mover.move_tails()

    def _step(self) -> None:
        node = self._process.node
        if node.speed.hung:
            self._schedule_step(self._plan.interval)
            return
        node.store.disk.files.is_full = node.speed.full
        self._steps = self._steps or self._checkpoint()
        try:
            step = next(self._steps, None)
        except StorageStalled, StorageExhausted:
            step = None
        except StorageError as error:
            self._process.post(self._process.storage_failed, error)
            return
        if step is None:
            self._steps = None
            self._schedule_step(self._rng.randint(1, self._plan.interval))
            return
        self._counts["moves to segment files"] += step is FileStep.MOVED
        self._counts["segment files removed"] += step is FileStep.REMOVED
        assert self._process.driver is not None
        if not self._process.driver.trap("written" if step is FileStep.WRITTEN else "synced"):
            self._schedule_step(random_between(self._rng, node.speed.sync))
