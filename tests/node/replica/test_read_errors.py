"""A replica that the disk refuses to read waits for the disk, and is rebuilt only if the errors last."""

from __future__ import annotations

import pytest

from raftmq.common.ids import CONTROLLER_GROUP
from raftmq.errors import NotReady
from raftmq.node.replica.repair.read_error_recovery import PAUSE_MAX_S
from raftmq.node.replica.replica_scan import ReplicaScan
from raftmq.testing.sim.scenarios.scenario_generator import ScheduledFault, draw
from raftmq.testing.sim.simulation import run_plan
from tests.support.replica.host import GROUP
from tests.support.replica.repair import with_files

RECORDS = 10
ALL = range(RECORDS)


@pytest.fixture
def cluster():
    with with_files() as cluster:
        cluster.fill(RECORDS)
        yield cluster


def refuse_reads(cluster, number, refuses=True):
    cluster.nodes[number].store.refuses_reads = refuses


def halt_on_read_error(cluster, number, group):
    refuse_reads(cluster, number)
    replicas = cluster.node_core(number).replicas
    cluster.process(number).post(replicas.events.on_replica_reopened, group)
    cluster.process(number).post(lambda: replicas.reopen(replicas.group(group).row))
    cluster.until(lambda: cluster.group(number, group).status.is_halted)


def scan(cluster, number):
    process = cluster.process(number)

    async def read_everything():
        replica_scan = ReplicaScan(process.node_core.replicas, process.driver, cluster.group(number, GROUP), 1)
        return [step async for step in replica_scan.verify_everything()]

    process.post(lambda: process.loop.create_task(read_everything()))
    cluster.until(lambda: bool(cluster.alerts(number)))


def is_in_service(cluster, number, group):
    return cluster.group(number, group).status.is_running and not cluster.alerts(number)


@pytest.mark.parametrize("group", [CONTROLLER_GROUP, GROUP])
def test_replica_halted_by_read_errors_returns_with_its_data_when_they_have_passed(cluster, group):
    number = cluster.others(cluster.lead)[0]
    generation = cluster.group(number, group).generation
    halt_on_read_error(cluster, number, group)
    cluster.pass_time(20)
    assert [alert for alert in cluster.alerts(number) if f"the disk of node {number} reports read errors" in alert]
    refuse_reads(cluster, number, False)
    cluster.eventually(lambda: is_in_service(cluster, number, group), seconds=int(2 * PAUSE_MAX_S))
    assert (cluster.group(number, group).generation, cluster.rebuilds()) == (generation, 0)


def test_leader_with_read_errors_hands_over_and_keeps_its_data(cluster):
    lead = cluster.lead
    refuse_reads(cluster, lead)
    scan(cluster, lead)
    cluster.eventually(lambda: any(cluster.group(number, GROUP).is_leader for number in cluster.others(lead)))
    cluster.pass_time(20)
    refuse_reads(cluster, lead, False)
    cluster.eventually(lambda: is_in_service(cluster, lead, GROUP))
    assert (cluster.lost_among(ALL), cluster.rebuilds()) == ([], 0)


def test_readers_of_an_only_replica_are_told_to_retry_during_read_errors():
    with with_files(1) as alone:
        alone.fill(RECORDS)
        refuse_reads(alone, 1)
        with pytest.raises(NotReady, match="read errors"):
            alone.fetch(1, 5)
        refuse_reads(alone, 1, False)
        alone.eventually(lambda: is_in_service(alone, 1, GROUP))
        assert alone.lost_among(ALL) == []


def test_replica_is_rebuilt_if_its_read_errors_last_and_recovers_if_they_outlast_the_rebuild(cluster, monkeypatch):
    monkeypatch.setattr("raftmq.node.replica.repair.damage.READ_ERRORS_S", 10)
    number = cluster.others(cluster.lead)[0]
    generation = cluster.group(number, GROUP).generation
    halt_on_read_error(cluster, number, GROUP)
    cluster.eventually(lambda: cluster.group(number, GROUP).generation != generation)
    cluster.pass_time(20)
    assert cluster.group(number, GROUP).status.is_halted
    refuse_reads(cluster, number, False)
    cluster.eventually(lambda: is_in_service(cluster, number, GROUP) and not cluster.group(number, GROUP).row.suspect)
    assert cluster.group(number, GROUP).end_offset == RECORDS


def test_damage_that_read_errors_have_hidden_is_repaired_without_their_delay(cluster):
    number = cluster.others(cluster.lead)[0]
    replica = cluster.group(number, GROUP)
    halt_on_read_error(cluster, number, GROUP)
    states = cluster.nodes[number].store._image.states[replica.generation]
    states.update(dict.fromkeys(states, b"\xff"))
    refuse_reads(cluster, number, False)
    cluster.eventually(lambda: cluster.rebuilds() == 1 and is_in_service(cluster, number, GROUP), seconds=20)


@pytest.mark.parametrize("seed", [13, 22])
def test_replica_is_not_rebuilt_for_an_unreadable_segment_file_that_the_others_have_compacted(seed):
    plan = draw(seed)
    assert plan.compaction is not None
    assert plan.segments is not None
    plan.steps = [ScheduledFault(plan.safety * n // 4, "read_errors", plan.safety // 6, (3, n, 1)) for n in (1, 2, 3)]
    result = run_plan(plan)
    assert (result.error, result.states.get("damaged replicas started over", 0)) == ("", 0)
