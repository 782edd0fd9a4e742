"""The I/O driver runs rounds on the event loop and the storage thread: group commit, ordering, stalls, failures and
shutdown."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import cast

import pytest
from structlog.testing import capture_logs

from raftmq.common.ids import Generation, GroupId, LogIndex, NodeId, Offset, StoreId, Term, Tick
from raftmq.core.records.log_entry import LogEntry
from raftmq.errors import DataLoss, Unavailable
from raftmq.node.io_interfaces import (
    BatchRow,
    PutEntries,
    PutNodeValue,
    StorageError,
    StorageExhausted,
    StorageStalled,
    Store,
    WriteOp,
)
from raftmq.node.replica.io_driver import Driver, DriverStats, SystemClock
from raftmq.node.replica.io_rounds import PersistMark, ReadOrder, ReadResult, Round
from raftmq.node.replica.manager import ReplicaManager
from raftmq.node.scheduling.scheduler import BUDGET_S, Flow, Scheduler
from raftmq.testing.sim.world.memory_store import MemoryStore
from tests.node.storage.build import LogBuilder, put


class FakeStore:
    """A store that records its calls. A test blocks its syncs by clearing ``gate``."""

    def __init__(self) -> None:
        self.happened: list[str] = []
        self.gate = threading.Event()
        self.gate.set()
        self.in_sync = threading.Event()
        self.settled = threading.Event()
        self.stalls = 0
        self.stalled = threading.Event()
        self.write_error: BaseException | None = None
        self.sync_error: BaseException | None = None
        self.read_error: BaseException | None = None

    def write(self, ops: Sequence[WriteOp]) -> None:
        if self.stalls:
            self.stalls -= 1
            self.stalled.set()
            raise StorageStalled("not now")
        if self.write_error is not None:
            raise self.write_error
        self.happened.append("write " + " ".join(op.name for op in ops if isinstance(op, PutNodeValue)))

    def sync(self) -> None:
        self.in_sync.set()
        self.gate.wait()
        if self.sync_error is not None:
            raise self.sync_error
        self.happened.append("sync")

    def settle(self) -> None:
        self.happened.append("settle")
        self.settled.set()

    def read_entries(self, generation: Generation, first: LogIndex, last: LogIndex, max_bytes: int) -> list[LogEntry]:
        if self.read_error is not None:
            raise self.read_error
        return []

    def read_batches(self, generation: Generation, offset: Offset, end: Offset, max_bytes: int) -> list[BatchRow]:
        raise StorageError("checksum mismatch")

    def offset_at(self, generation: Generation, wall_ms: int) -> Offset | None:
        raise StorageError("checksum mismatch")


class FakeReplicas:
    """A fake of the replicas, which returns what a test has prepared and records the calls that it gets."""

    def __init__(self) -> None:
        self.due: list[Round] = []
        self.reads: list[ReadOrder] = []
        self.told: list[str] = []
        self.rounds = 0
        self.went = asyncio.Event()
        self.ticks = 0
        self.deadline = Tick(1 << 50)
        self.error: BaseException | None = None
        self.heard = asyncio.Event()
        self.log_start = 0
        self.state: list[Round] = []

    def flush_state(self) -> None:
        self.due += self.state

    def round(self) -> tuple[Round | None, list[ReadOrder]]:
        if self.error is not None:
            raise self.error
        self.rounds += 1
        self.went.set()
        reads = self.reads
        self.reads = []
        return (self.due.pop(0) if self.due else None), reads

    def on_persisted(self, done: Round) -> None:
        self._hear(f"persisted {done.number}")

    def read_done(self, result: ReadResult) -> None:
        self._hear("read")

    def read_failed(self, order: ReadOrder, reason: str) -> bool:
        self._hear(f"unreadable: {reason}")
        return True

    def needs_generation(self, generation, index, offset):
        return generation == 1 and all(at is None or at >= self.log_start for at in (index, offset))

    def tick(self) -> None:
        self.ticks += 1
        self.deadline = Tick(1 << 50)
        if self.error is not None:
            raise self.error
        self._hear("tick")

    def next_deadline(self) -> Tick:
        return self.deadline

    def _hear(self, what: str) -> None:
        self.told.append(what)
        self.heard.set()

    async def until(self, *events: str) -> None:
        while not set(events) <= set(self.told):
            self.heard.clear()
            await self.heard.wait()


class DriverHarness:
    """A driver between the fake replicas and the fake store."""

    def __init__(self) -> None:
        self.disk = FakeStore()
        self.pump = FakeReplicas()
        self.failures: list[BaseException] = []
        self.failed = asyncio.Event()
        self.turns = 0
        self.scheduler = Scheduler(lambda: self.turns * BUDGET_S)
        self.driver = Driver(cast(Store, self.disk), self._fail, self.scheduler)

    def _fail(self, error: BaseException) -> None:
        self.failures.append(error)
        self.failed.set()

    async def take_turns(self, count, *, appending, connections=2):
        """Keep the scheduler busy for `count` turns, of which the first `appending` have input for the replicas.
        Return the rounds that were made before the last turn."""
        flows = [Flow(self.scheduler, "ann", str(number)) for number in range(connections)]
        before = self.pump.rounds
        made = asyncio.Future()

        def turn(number):
            self.turns += 2
            if number < appending:
                self.driver.wake()
            if number == count - 1:
                made.set_result(self.pump.rounds - before)

        for number in range(count):
            flows[number % connections].defer(partial(turn, number))
        return await made

    async def put(self, *numbers: int, must_sync: bool = True, more: Sequence[WriteOp] = ()) -> None:
        """Submit the rounds in order, each in its own iteration of the event loop."""
        for number in numbers:
            mark = PersistMark(GroupId(1), Generation(1), Term(1), LogIndex(number))
            made = Round(number, [PutNodeValue(str(number), b""), *more], [mark], must_sync=must_sync)
            made.entry_bytes = sum(entry.size for op in more if isinstance(op, PutEntries) for entry in op.entries)
            self.pump.due.append(made)
            self.pump.went.clear()
            self.driver.wake()
            if not self.failures:
                await self.pump.went.wait()


@asynccontextmanager
async def running() -> AsyncIterator[DriverHarness]:
    bench = DriverHarness()
    bench.driver.start(cast(ReplicaManager, bench.pump))
    try:
        yield bench
    finally:
        bench.disk.gate.set()
        await bench.driver.stop()


async def wait_for_event(event: threading.Event) -> None:
    await asyncio.to_thread(event.wait)


ORDER = ReadOrder(GroupId(1), Generation(1), LogIndex(1), LogIndex(2), 100, None, 0)


async def test_writes_queued_during_an_fsync_share_the_next_fsync() -> None:
    async with running() as bench:
        bench.disk.gate.clear()
        await bench.put(1)
        await wait_for_event(bench.disk.in_sync)
        await bench.put(2, 3, 4)
        assert bench.pump.told == [], "nothing is durable yet"
        bench.disk.gate.set()
        await bench.pump.until("persisted 4")
        assert bench.pump.told == [f"persisted {number}" for number in (1, 2, 3, 4)]
        assert bench.disk.happened[:4] == ["write 1", "sync", "write 2 3 4", "sync"]


async def test_raft_io_batch_without_writes_completes_at_once_unless_an_earlier_fsync_is_pending() -> None:
    async with running() as bench:
        bench.disk.gate.clear()
        await bench.put(1)
        await wait_for_event(bench.disk.in_sync)
        bench.pump.due.append(Round(2, marks=[PersistMark(GroupId(1), Generation(1), Term(1), LogIndex(1))]))
        bench.driver._run_round()
        assert bench.pump.told == [], "what it tells may rest on the round before"
        bench.disk.gate.set()
        await bench.pump.until("persisted 2")
        bench.pump.due.append(Round(3, marks=[PersistMark(GroupId(1), Generation(1), Term(1), LogIndex(1))]))
        bench.driver._run_round()
        assert bench.pump.told == ["persisted 1", "persisted 2", "persisted 3"], "no thread has to pass it on"


async def test_backlog_from_a_hung_disk_is_written_in_bounded_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    """A batch is written with the GIL held, which blocks the event loop for that long."""
    monkeypatch.setattr("raftmq.node.replica.io_driver.WRITE_BYTES", 2_000)
    log = LogBuilder()
    async with running() as bench:
        bench.disk.gate.clear()
        await bench.put(1)
        await wait_for_event(bench.disk.in_sync)
        for number in range(2, 7):
            entry = put([log.data(payload=bytes(1_000))])
            await bench.put(number, more=(entry,))
        bench.disk.gate.set()
        await bench.pump.until("persisted 6")
        assert bench.pump.told == [f"persisted {number}" for number in range(1, 7)]
        written = [what for what in bench.disk.happened if what.startswith("write")]
        assert written == ["write 1", "write 2 3", "write 4 5", "write 6"]


async def test_io_driver_polls_replicas_once_for_all_wakeups_that_arrive_during_an_fsync(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("raftmq.node.replica.io_driver.GATHER_S", 3_600.0)
    async with running() as bench:
        bench.disk.gate.clear()
        await bench.put(1)
        await wait_for_event(bench.disk.in_sync)
        before = bench.pump.rounds
        for _ in range(3):  # in passes of the loop of their own
            bench.driver.wake()
            await asyncio.sleep(0.001)
        assert bench.pump.rounds == before
        bench.disk.gate.set()
        await bench.pump.until("persisted 1")
        assert bench.pump.rounds == before + 1


@pytest.mark.parametrize(
    ("limit_s", "appending", "rounds"),
    [(3_600, 10, 0), (3_600, 3, 1), (0, 10, 9)],
    ids=["while turns add inputs", "but not for other work", "and not beyond its limit"],
)
async def test_round_of_a_busy_node_waits_for_further_turns(monkeypatch, limit_s, appending, rounds):
    monkeypatch.setattr("raftmq.node.replica.io_driver.BUSY_GATHER_S", limit_s)
    monkeypatch.setattr("raftmq.node.replica.io_driver.PIPELINE_GATHER_S", limit_s)
    async with running() as bench:
        await bench.pump.went.wait()
        assert await bench.take_turns(10, appending=appending) == rounds
        await bench.put(1)
        await bench.pump.until("persisted 1")


@pytest.mark.parametrize(
    ("limit_s", "connections", "rounds"),
    [(3_600, 1, 0), (3_600, 2, 5), (0, 1, 9)],
    ids=["for its waiting requests", "until another connection adds to it", "and not beyond its limit"],
)
async def test_round_of_a_single_connection_waits_longer(monkeypatch, limit_s, connections, rounds):
    monkeypatch.setattr("raftmq.node.replica.io_driver.BUSY_GATHER_S", 0)
    monkeypatch.setattr("raftmq.node.replica.io_driver.PIPELINE_GATHER_S", limit_s)
    async with running() as bench:
        await bench.pump.went.wait()
        assert await bench.take_turns(10, appending=10, connections=connections) == rounds


async def test_io_driver_keeps_polling_replicas_for_work_while_an_fsync_hangs() -> None:
    async with running() as bench:
        bench.disk.gate.clear()
        await bench.put(1)
        await wait_for_event(bench.disk.in_sync)
        bench.pump.went.clear()
        bench.driver.wake()
        await bench.pump.went.wait()
        assert bench.pump.told == [], "the disk hangs still"


async def test_io_driver_skips_the_fsync_for_a_write_that_does_not_require_one() -> None:
    async with running() as bench:
        await bench.put(1, must_sync=False)
        await bench.pump.until("persisted 1")
        assert bench.disk.happened == ["write 1"]


async def test_stalled_write_is_retried_without_blocking_the_event_loop() -> None:
    async with running() as bench:
        bench.disk.stalls = 3
        await bench.put(1)
        await wait_for_event(bench.disk.stalled)
        bench.pump.deadline = SystemClock().tick()
        bench.driver.wake()
        await bench.pump.until("tick", "persisted 1")
        assert bench.disk.happened[:2] == ["write 1", "sync"]
        assert not bench.failures


async def test_endless_write_stall_does_not_block_shutdown(monkeypatch: pytest.MonkeyPatch) -> None:
    """The disk may be full, for example. None of the waiting writes has been acknowledged."""
    monkeypatch.setattr("raftmq.node.replica.io_driver.STALL_TIMEOUT_S", 0.0)
    async with running() as bench:
        bench.disk.stalls = 1 << 60
        await bench.put(1)
        await wait_for_event(bench.disk.stalled)
        assert bench.driver.stats.stalled == "not now"
        await bench.driver.stop()
        await bench.failed.wait()
        assert isinstance(bench.failures[0], StorageExhausted), "the next process may go on"
        assert bench.disk.happened == []


async def test_read_without_free_file_descriptors_is_not_treated_as_damage() -> None:
    async with running() as bench:
        bench.disk.read_error = StorageExhausted("Too many open files")
        with pytest.raises(Unavailable, match="cannot be read on this node now"):
            await bench.driver.read_entries(Generation(1), LogIndex(1), LogIndex(2), 100)
        bench.pump.reads.append(ORDER)
        bench.driver.wake()
        await bench.failed.wait()
        assert bench.failures == [bench.disk.read_error]
        assert bench.pump.told == [], "a replica that received this error would discard its data"


@pytest.mark.parametrize("where", ["write_error", "sync_error"])
@pytest.mark.parametrize("error", [StorageError("no space left"), RuntimeError("a surprise")])
async def test_nothing_is_written_or_acked_after_a_failed_write_or_fsync(where: str, error: Exception) -> None:
    async with running() as bench:
        await bench.put(1)
        await bench.pump.until("persisted 1")
        setattr(bench.disk, where, error)
        await bench.put(2)
        await bench.failed.wait()
        before = list(bench.disk.happened)
        setattr(bench.disk, where, None)
        await bench.put(3, 4)
        await bench.driver.stop()
        assert bench.disk.happened == before
        assert bench.pump.told == ["persisted 1"]
        assert bench.failures == [error], "told once"


async def test_idle_disk_writer_persists_the_checkpoint_of_how_far_the_wal_is_fsynced() -> None:
    async with running() as bench:
        await bench.put(1)
        await wait_for_event(bench.disk.settled)
        await bench.put(2)
        await bench.pump.until("persisted 2")
        assert bench.disk.happened[:5] == ["write 1", "sync", "settle", "write 2", "sync"]


async def test_stopping_the_io_driver_writes_and_fsyncs_queued_batches_without_acking_them() -> None:
    async with running() as bench:
        bench.disk.gate.clear()
        await bench.put(1)
        await wait_for_event(bench.disk.in_sync)
        await bench.put(2)
        bench.pump.due.append(Round(3, [PutNodeValue("3", b"")], must_sync=True))
        stopping = asyncio.create_task(bench.driver.stop())
        await asyncio.sleep(0)
        bench.disk.gate.set()
        await stopping
        assert bench.disk.happened == ["write 1", "sync", "write 2 3", "sync"]
        assert bench.pump.told == []
        assert not bench.failures


async def test_stopping_the_io_driver_writes_and_fsyncs_unflushed_state_machine_state() -> None:
    async with running() as bench:
        bench.pump.state.append(Round(1, [PutNodeValue("state", b"")], must_sync=True))
        await bench.driver.stop()
        assert bench.disk.happened == ["write state", "sync"]


async def test_fsync_failure_during_shutdown_is_reported() -> None:
    async with running() as bench:
        bench.disk.gate.clear()
        await bench.put(1)
        await wait_for_event(bench.disk.in_sync)
        bench.disk.sync_error = StorageError("no space left")
        stopping = asyncio.create_task(bench.driver.stop())
        await asyncio.sleep(0)
        bench.disk.gate.set()
        await stopping
        await bench.failed.wait()
        assert bench.failures == [bench.disk.sync_error]


async def test_io_driver_stop_is_idempotent() -> None:
    async with running() as bench:
        await bench.driver.stop()
        await bench.driver.stop()
        bench.driver.wake()
        assert bench.pump.told == []


async def in_a_round(bench: DriverHarness) -> None:
    bench.driver.wake()


async def in_a_tick(bench: DriverHarness) -> None:
    bench.pump.error, error = None, bench.pump.error
    bench.pump.deadline = SystemClock().tick()
    bench.driver.wake()
    await asyncio.sleep(0)
    bench.pump.error = error


async def from_outside(bench: DriverHarness) -> None:
    with bench.driver.stop_on_error():
        assert bench.pump.error is not None
        raise bench.pump.error


@pytest.mark.parametrize("where", [in_a_round, in_a_tick, from_outside])
async def test_error_in_replica_code_stops_the_io_driver(where: Callable[[DriverHarness], Awaitable[None]]) -> None:
    """An aborted round has already taken work from the groups. Later rounds must not report that work as durable."""
    async with running() as bench:
        await asyncio.sleep(0)
        bench.pump.error = AssertionError("an invariant")
        await where(bench)
        await bench.failed.wait()
        assert bench.failures == [bench.pump.error]
        bench.pump.error = None
        await bench.put(1)
        await bench.driver.stop()
        assert bench.disk.happened == []
        assert bench.pump.told == []


async def test_unreadable_entries_are_reported_without_stopping_the_node() -> None:
    async with running() as bench:
        bench.disk.read_error = StorageError("checksum mismatch")
        bench.pump.reads.append(ORDER)
        bench.driver.wake()
        await bench.pump.until("unreadable: checksum mismatch")
        bench.disk.read_error = None
        bench.pump.reads.append(ORDER)
        bench.driver.wake()
        await bench.pump.until("read")
        assert not bench.failures


async def test_unexpected_read_error_fails_the_io_driver() -> None:
    async with running() as bench:
        bench.disk.read_error = TypeError("a mistake")
        bench.pump.reads.append(ORDER)
        bench.driver.wake()
        await bench.failed.wait()
        assert bench.failures == [bench.disk.read_error]


async def test_unreadable_records_raise_data_loss() -> None:
    async with running() as bench:
        with pytest.raises(DataLoss):
            await bench.driver.read_batches(Generation(1), Offset(0), Offset(1), 100)
        with pytest.raises(DataLoss):
            await bench.driver.read(
                lambda store: store.offset_at(Generation(1), 0), Generation(1), "the index of times"
            )


@pytest.mark.parametrize(("generation", "first", "is_logged"), [(1, 5, True), (1, 4, False), (2, 5, False)])
@pytest.mark.parametrize("method", ["read_batches", "read_entries"])
async def test_failed_log_read_logs_an_error_only_if_the_entries_were_not_trimmed_or_deleted(
    method, generation, first, is_logged
):
    async with running() as bench:
        bench.pump.log_start = 5
        bench.disk.read_error = StorageError("no such entry")
        with capture_logs() as logs, pytest.raises(DataLoss):
            await getattr(bench.driver, method)(generation, first, 9, 100)
        assert [line["log_level"] for line in logs] == ["error"] * is_logged


async def test_reads_after_the_io_driver_stops_raise_unavailable():
    async with running() as bench:
        driver = bench.driver
        await driver.stop()
        for read in (driver.read_batches, driver.read_entries):
            with pytest.raises(Unavailable):
                await read(1, 5, 9, 100)
        with pytest.raises(Unavailable):
            await driver.read(pytest.fail, 1, "the state")


async def test_write_synced_by_the_io_driver_is_readable_after_a_simulated_store_crash() -> None:
    """The other tests use a fake of ``interfaces.Store``. This one uses a store that keeps its data."""
    store = MemoryStore(node=NodeId(1), store_id=StoreId(7))
    pump = FakeReplicas()
    failures: list[BaseException] = []
    driver = Driver(store, failures.append)
    driver.start(cast(ReplicaManager, pump))
    pump.due.append(Round(1, [PutNodeValue("here", b"value")], must_sync=True))
    driver.wake()
    await pump.until("persisted 1")
    await driver.stop()
    store.crash()
    assert store.reopen().node_value("here") == b"value"
    assert not failures


def test_disk_is_reported_slow_if_most_recent_fsyncs_were_slow() -> None:
    stats = DriverStats()
    stats.recent_syncs.extend((at, 1.5) for at in (1.0, 2.0))
    assert stats.slow_sync_s(5.0) == 0, "too few"
    stats.recent_syncs.append((5.0, 0.001))
    assert stats.slow_sync_s(5.0) == 1.5
    assert stats.slow_sync_s(200.0) == 0, "nothing is known of it now"
    stats.recent_syncs.extend((at, 0.001) for at in (6.0, 7.0))
    assert stats.slow_sync_s(7.0) == 0
