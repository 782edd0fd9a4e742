"""No step of the event loop grows with the state: each operation runs at two sizes, and its longest steps are compared.

Slices are made smaller than in production, so that the smaller size already fills them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from raftmq.common.ids import Offset
from raftmq.core.metadata.topics import AlterTopic
from raftmq.core.partition import message_id_pages, state_machine
from raftmq.core.partition.message_deduplication import Window
from raftmq.core.partition.queues import state_machine as queues
from raftmq.core.partition.queues.delivery_state import QueueCounter
from raftmq.core.records.batch import check_batch, make_batch
from raftmq.core.state_machine_factory import new_machine_for_group
from raftmq.node.partition.log_maintenance import Retention
from raftmq.node.replica.log import EXTENTS_MAX
from raftmq.node.replica.snapshots import capture, install
from raftmq.node.replica.state_loading import load_machine
from raftmq.settings import DepthLimit, Overflow, QueueSettings
from raftmq.v1 import types_pb2
from tests.node.controller.nodes import formed
from tests.support.replica.appends import append
from tests.support.replica.large_state import LargeState
from tests.support.replica.queue_holding import GROUP, TRIMMED_S
from tests.support.steps import LongestStep, longest_step

pytestmark = pytest.mark.extended

SMALL = 1_024
LARGE = 4_096
GROWTH_MAX = 1.25
ABORTED_SHARE = 8
ENTRY_LINES = 100
OPERATIONS = (
    "conversion to pages",
    "backup",
    "snapshot",
    "expiry of ids",
    "deletion of the queue group",
    "change of key ordering",
    "retention of records with keys",
    "deletion of records with keys",
    "retention of aborted transactions",
)
Run = Callable[[str, Callable[[], object]], None]


class Steps(dict[str, LongestStep]):
    """The longest step of each operation."""

    def run(self, operation: str, work: Callable[[], object]) -> None:
        with longest_step() as longest:
            work()
        self[operation] = longest


def measure_pages(size: int, run: Run) -> None:
    """Run the operations on `size` ids, dead letters and delayed messages."""
    with formed(LargeState()) as cluster:
        cluster.form()
        lead = cluster.lead
        away = next(number for number in cluster.others(lead) if number != cluster.leader())
        cluster.stop(away)
        cluster.checker.mute()  # its checks visit every record
        cluster.page_from(1 << 30)
        cluster.park_ids(size)
        cluster.delay(size)
        cluster.until_trimmed()
        cluster.until(lambda: cluster.group(lead, GROUP).row.anchor.offset >= 2 * size, 60)
        cluster.node_core(lead).maintenance.tune(trim_interval=10**9)  # no trim falls into a measurement
        cluster.pass_time(TRIMMED_S)
        machine = cluster.machine
        assert len(machine.message_ids) == len(cluster.state.parked.offsets) == len(cluster.state.delayed) == size
        assert len(machine.queues.held.offsets) == 2 * size

        cluster.page_from(1)
        run("conversion to pages", lambda: cluster.until(lambda: not machine.needs_paging()))
        cluster.until_equal()

        run("backup", lambda: cluster.back_up(lead))

        cluster.node_core(lead).snapshots.part_bytes = 1_024
        cluster.nodes[away].boot()
        cluster.until(lambda: away in cluster.up())
        run("snapshot", cluster.until_equal)
        assert cluster.node_core(away).received.stats.done == 1

        run(
            "start",
            lambda: load_machine(new_machine_for_group, cluster.group(lead, GROUP).row, cluster.nodes[lead].store),
        )

        cluster.node_core(lead).maintenance.apply_to(GROUP, None, Window(size, age_ms=1), None)
        run("expiry of ids", lambda: cluster.pass_time(2))
        assert len(machine.message_ids) == 0

        def delete() -> None:
            controller = cluster.leader()
            cluster.do(controller, cluster.at(controller).queue_groups.delete("orders", "workers", 10_000))
            cluster.until(lambda: not (machine.queues or machine.queues.held.offsets))
            cluster.pass_time(1)

        run("deletion of the queue group", delete)
        assert machine.memory_bytes == 0


def retain_nothing(cluster: LargeState) -> None:
    """Let retention remove all records, which must take one check of the leader however many trims it needs."""
    maintenance = cluster.node_core(cluster.lead).maintenance
    machine = cluster.machine
    start = machine.log_start_offset
    maintenance.apply_to(GROUP, Retention(age_ms=1), None, None)
    cluster.until(lambda: machine.log_start_offset > start)
    maintenance.tune(trim_interval=10**9)
    cluster.until(lambda: machine.log_start_offset == machine.next_offset, 1)
    cluster.until_equal()


def measure_keys(size: int, run: Run) -> None:
    """Run the operations on `size` messages with a key each."""
    with formed(LargeState()) as cluster:
        cluster.form(retention_bytes=1 << 40, queue=QueueSettings(ordered_by_key=True))
        cluster.checker.mute()
        cluster.send_keys(size)
        lead = cluster.lead

        def alter() -> None:
            cluster.alter(QueueSettings(ordered_by_key=True, early_key_retries=True))
            cluster.until(lambda: cluster.state.settings.early_key_retries)
            cluster.until_equal()
            cluster.until(lambda: not any(cluster.machine_on(number).is_busy for number in cluster.up()), 1)

        run("change of key ordering", alter)
        assert cluster.state.ready == size

        half = Offset(size // 2)
        run(
            "deletion of records with keys",
            lambda: cluster.do(lead, cluster.host(lead).delete_records(GROUP, half, 10_000)),
        )
        assert cluster.state.ready == size - half

        run("retention of records with keys", lambda: retain_nothing(cluster))
        assert cluster.state.counters[QueueCounter.SKIPPED] == size

        controller = cluster.leader()
        limited = AlterTopic("orders", {"max_depth_records": 1, "overflow": "drop_oldest"})
        cluster.do(controller, cluster.at(controller).alter_topic(limited, 10_000))
        cluster.pass_time(5)  # until the leader knows that there are no consumer groups
        cluster.send_keys(size)
        one = check_batch(make_batch([types_pb2.Record(key=b"last")]), max_batch_bytes=1 << 20)
        limit = DepthLimit(max_records=1, overflow=Overflow.DROP_OLDEST)

        def lower() -> None:
            cluster.do(lead, append(cluster.host(lead), GROUP, one, depth=limit))
            cluster.until_equal()

        run("lower backlog limit", lower)
        assert cluster.state.counters[QueueCounter.SKIPPED] == 2 * size


def measure_aborted(size: int, run: Run) -> None:
    """Run the operations on `size` aborted transactions."""
    with formed(LargeState()) as cluster:
        cluster.form(retention_bytes=1 << 40)
        cluster.checker.mute()
        controller = cluster.leader()
        cluster.do(controller, cluster.at(controller).queue_groups.delete("orders", "workers", 10_000))
        cluster.abort(size)
        while len(cluster.group(cluster.lead, GROUP).extents) < EXTENTS_MAX - 32:  # retention visits each of them
            cluster.produce(cluster.lead, b"")
        cluster.pass_time(1)
        assert len(list(cluster.machine.transactions)) == size
        run("retention of aborted transactions", lambda: retain_nothing(cluster))
        assert not list(cluster.machine.transactions)


def measure(size: int) -> Steps:
    steps = Steps()
    measure_pages(size, steps.run)
    measure_keys(size, steps.run)
    measure_aborted(size // ABORTED_SHARE, steps.run)
    return steps


@pytest.fixture(scope="module")
def steps() -> Iterator[dict[int, dict[str, LongestStep]]]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(message_id_pages, "_RANGE_PAGES_MIN", 4)
        patch.setattr(capture, "PART_ROWS", 64)
        patch.setattr(state_machine, "ID_PAGES_MAX", 2)
        patch.setattr(queues, "PAGED_MAX", 512)
        patch.setattr(install, "STEPS_PER_CALL", 2)
        patch.setattr(queues, "ORPHANS_MAX", 256)
        patch.setattr(queues, "REINDEXED_MAX", 256)
        patch.setattr(state_machine, "TRIMMED_MAX", 64)
        yield {size: measure(size) for size in (SMALL, LARGE)}


@pytest.mark.parametrize("operation", OPERATIONS)
def test_longest_event_loop_callback_of_each_operation_does_not_grow_with_state_size(
    steps: dict[int, dict[str, LongestStep]], operation: str
) -> None:
    small = steps[SMALL][operation]
    large = steps[LARGE][operation]
    assert 0 < large.lines <= GROWTH_MAX * small.lines, large.function


def test_node_startup_does_not_decode_each_stored_message_id_dead_letter_or_delayed_message(
    steps: dict[int, dict[str, LongestStep]],
) -> None:
    """A node loads its state on a thread, so only the total work matters."""
    items = 5 * (LARGE - SMALL)  # ids, dead letters, delayed messages, and the held records of the last two
    assert steps[LARGE]["start"].lines - steps[SMALL]["start"].lines < items


def test_lowering_a_queue_length_limit_drops_a_large_backlog_without_a_long_event_loop_callback(
    steps: dict[int, dict[str, LongestStep]],
) -> None:
    """The trims are proposed together, because the batch must follow them. They are applied one in each round."""
    slices = (LARGE - SMALL) // state_machine.TRIMMED_MAX
    assert steps[LARGE]["lower backlog limit"].lines - steps[SMALL]["lower backlog limit"].lines < slices * ENTRY_LINES
