"""Background verification finds damage that nobody reads, and repairs it from the other replicas."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from raftmq.node.replica import replica_scan
from raftmq.node.replica import scrubber as module
from raftmq.node.replica.scrubber import Scrubber
from raftmq.testing.sim.world.segment_mover import draw_segment_plan
from tests.node.controller.nodes import formed
from tests.support.replica.host import GROUP, Partition

pytestmark = pytest.mark.extended

RECORDS = 30


def filled(nodes):
    cluster = Partition(nodes=nodes)
    cluster.plan.segments = replace(draw_segment_plan(Random(0)), enabled_after=0)
    with formed(cluster):
        cluster.create_topic("orders", replicas=nodes)
        for number in range(RECORDS):
            cluster.produce(cluster.lead, b"order %d" % number * 10, min_in_sync=1)
        cluster.pass_time(2)
        yield cluster


@pytest.fixture
def cluster():
    yield from filled(3)


@pytest.fixture
def alone():
    yield from filled(1)


def damage(cluster, number):
    """Flip a bit of an old record in a segment file, and return the generation."""
    generation = cluster.group(number, GROUP).generation
    node = cluster.nodes[number]
    cluster.group(number, GROUP).trim_tail(0)
    assert node.store.disk.files.damage(f"{generation}-", node.peek(generation, 5).payload, 100)
    return generation


def damaged(cluster, number):
    return [replica.id for replica in cluster.node_core(number).replicas.damage.replicas()]


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_scrubber_finds_and_repairs_damage_in_unread_records(cluster, role):
    number = cluster.lead if role == "leader" else cluster.others(cluster.lead)[0]
    generation = damage(cluster, number)
    cluster.until(lambda: cluster.node_core(number).repairer.files.repaired_files == 1)
    cluster.nodes[number].read_as_stored(generation, 1, RECORDS)
    assert damaged(cluster, number) == []


def test_sole_replica_reports_corruption_found_by_the_scrubber_and_keeps_accepting_writes(alone):
    damage(alone, 1)
    alone.until(lambda: damaged(alone, 1) == [GROUP])
    alone.pass_time(5)
    assert alone.produce(1, b"later", min_in_sync=1).base_offset == RECORDS
    assert damaged(alone, 1) == [GROUP]


def test_scrubber_does_not_treat_a_transient_read_error_as_damage(alone):
    scrubber = alone.node_core(1).scrubber
    store = alone.nodes[1].store
    files = store.disk.files
    passes = scrubber.passes
    damage(alone, 1)
    alone.until(lambda: files.failed_reads > 0)
    files.is_intact = True
    alone.until(lambda: scrubber.passes > passes)
    assert damaged(alone, 1) == []


def second_scrubber(cluster, bytes_per_s):
    cluster.node_core(1).scrubber.bytes_per_s = 1 << 40
    process = cluster.process(1)
    scrubber = Scrubber(process.core.replicas, cluster.nodes[1].logs, process.driver, bytes_per_s)
    scrubber.start_delay_s = 0
    process.post(process.loop.create_task, scrubber.run())
    return scrubber


def test_scrubber_is_rate_limited_and_resumes_after_a_restart(alone, monkeypatch):
    monkeypatch.setattr(replica_scan, "STEP_ENTRIES", 1)
    monkeypatch.setattr(replica_scan, "STEP_COST_BYTES", 0)
    monkeypatch.setattr(replica_scan, "ENTRY_COST_BYTES", 0)
    first = second_scrubber(alone, 1_000)
    alone.node_core(1).scrubber._save = lambda group, index: None
    monkeypatch.setattr(module, "SAVE_EVERY_BYTES", 1)
    alone.pass_time(5)
    assert first.passes == 0
    assert 4_000 < first.verified_bytes < 6_000
    second = second_scrubber(alone, 1 << 40)
    alone.until(lambda: first.passes == second.passes == 1)
    assert second.verified_bytes < first.verified_bytes - 4_000


def test_node_keeps_its_cached_cluster_metadata_while_its_metadata_replica_is_rebuilt(cluster):
    number = cluster.others(cluster.leader())[0]
    replica = cluster.group(number)
    image = cluster.image(number)
    cluster.process(number).post(cluster.node_core(number).replicas.on_damage_found, replica, "unreadable")

    def is_whole_again():
        assert cluster.image(number).version >= image.version
        return cluster.group(number) is not replica and not cluster.group(number).row.suspect

    cluster.until(is_whole_again)
    cluster.create_topic("invoices")
    cluster.until(lambda: cluster.image(number).topics.keys() == {"orders", "invoices"})
