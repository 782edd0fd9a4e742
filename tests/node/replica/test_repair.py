"""Damaged segment files are repaired from any good copy, and only what no copy has is lost."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from unittest.mock import Mock

import pytest

from raftmq.errors import DataLoss, DeadlineExceeded, NotReady, Outcome, PreconditionFailed
from raftmq.node.io_interfaces import PutReplica, StorageError, StorageExhausted
from raftmq.node.replica.repair import file_repair
from raftmq.node.replica.repair.copies import FETCH_COPIES
from raftmq.node.replica.repair.file_repair import FileRepair
from raftmq.node.replica.repair.repairer import ASK_TO_REBUILD, Repairer
from raftmq.node.replica.stored_metadata import rebuilt_row
from raftmq.node.storage.segments.catalog import file_name
from tests.support.replica.host import GROUP
from tests.support.replica.repair import with_files

RECORDS = 30
ALL = range(RECORDS)


@pytest.fixture
def cluster():
    with with_files() as cluster:
        for _ in range(3):
            cluster.fill(RECORDS // 3)
        yield cluster


@pytest.fixture
def alone():
    with with_files(1) as cluster:
        for _ in range(3):
            cluster.fill(RECORDS // 3)
        yield cluster


def damage_file(cluster, number, how, offset=5):
    name, _, content = cluster.place(number, offset)
    files = cluster.nodes[number].store.disk.files
    match how:
        case "row" | "payload":
            cluster.flip(number, offset, how)
        case "index":
            files.flip(name, len(content) - 20, 0)
        case "truncated":
            files.erase(name, range(len(content) * 4 // 5, len(content)))
        case "missing":
            files.lose(name)
    cluster.nodes[number].logs.reader.forget()


KINDS = "row", "payload", "index", "truncated", "missing"


@pytest.mark.parametrize("how", KINDS)
def test_damaged_leader_repairs_its_file_without_fetch_errors_or_an_election(cluster, how):
    lead = cluster.lead
    replica = cluster.group(lead, GROUP)
    term = cluster.group(lead, GROUP).node.term
    damage_file(cluster, lead, how)
    assert [cluster.fetch(lead, offset).batches[0].base_offset for offset in ALL] == list(ALL)
    assert cluster.is_whole(lead)
    assert (cluster.group(lead, GROUP), replica.node.term) == (replica, term)


def test_repair_fetches_only_the_damaged_entry(cluster):
    lead = cluster.lead
    size = cluster.place(lead, 5)[1].size
    cluster.flip(lead, 5, "row")
    assert cluster.lost_among(ALL) == []
    assert cluster.node_core(lead).repairer.files.fetched_bytes == size


def test_damaged_replicas_keep_serving_while_the_intact_copy_is_offline(cluster):
    lead = cluster.lead
    other, intact = cluster.others(lead)
    cluster.stop(intact)
    for number in (lead, other):
        cluster.flip(number, 5)
    cluster.pass_time(5)
    with pytest.raises(NotReady):
        cluster.fetch(lead, 5)
    with pytest.raises(PreconditionFailed):
        cluster.give_up(5, 5)
    assert cluster.alerts(lead)
    assert cluster.lost_among([4, 6, *cluster.fill(1)]) == []
    cluster.nodes[intact].boot()
    cluster.eventually(lambda: all(map(cluster.is_whole, cluster.nodes)))
    assert (cluster.lost_among(ALL), cluster.rebuilds()) == ([], 0)


def test_a_repair_that_finds_the_disk_full_is_tried_again(cluster, monkeypatch):
    def without_space(_rewriter, _remains):
        yield
        raise StorageExhausted("no space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(file_repair.Rewriter, "replace", without_space)
        cluster.flip(cluster.lead, 5)
        with pytest.raises(NotReady):
            cluster.fetch(cluster.lead, 5)
    cluster.eventually(lambda: cluster.is_whole(cluster.lead))


def test_leader_repairs_a_damaged_entry_that_a_follower_needs(cluster):
    lead = cluster.lead
    behind, _ = cluster.others(lead)
    cluster.stop(behind)
    offsets = cluster.fill(5)
    cluster.node_core(lead).scrubber.bytes_per_s = 1
    cluster.flip(lead, offsets[2])
    cluster.nodes[behind].boot()
    cluster.until(lambda: behind in cluster.up() and cluster.group(behind, GROUP).end_offset == offsets.stop)
    assert (cluster.lead, cluster.rebuilds()) == (lead, 0)


@pytest.mark.parametrize("how", KINDS)
def test_replicas_that_cannot_be_opened_are_repaired_without_a_leader(cluster, how):
    for number in (1, 2):
        damage_file(cluster, number, how, RECORDS - 1)
    for number in cluster.nodes:
        cluster.stop(number)
    for node in cluster.nodes.values():
        node.boot()
    assert cluster.lost_among(ALL) == []
    cluster.eventually(lambda: all(map(cluster.is_whole, cluster.nodes)))
    assert cluster.rebuilds() == 0


def test_lost_metadata_segment_is_repaired_without_a_rebuild(cluster):
    for number in (1, 2):
        generation = cluster.group(number).generation
        last = cluster.nodes[number].logs.catalog.get(generation)[-1]
        cluster.stop(number)
        cluster.nodes[number].store.disk.files.lose(file_name(generation, last.number))
        cluster.nodes[number].boot()
    cluster.pass_time(3)
    cluster.create_topic("invoices")
    assert cluster.rebuilds() == 0


def test_damaged_replica_keeps_its_data_while_its_peers_fail_the_requests_for_copies(cluster):
    lead = cluster.lead
    for number in cluster.others(lead):
        for method in (FETCH_COPIES, ASK_TO_REBUILD):
            del cluster.node_core(number).peer_methods._handlers[method.name]
    cluster.flip(lead, 5)
    cluster.pass_time(10)
    assert cluster.lost_among(offset for offset in ALL if offset != 5) == []
    assert (cluster.known_lost(lead), cluster.rebuilds()) == ([], 0)
    cluster.restart(cluster.others(lead)[0])
    assert cluster.lost_among([5]) == []


# -- without any copy --------------------------------------------------------------------------------------------------


def test_sole_replica_repairs_a_damaged_segment_index_by_itself(alone):
    damage_file(alone, 1, "index")
    assert alone.lost_among(ALL) == []
    assert alone.is_whole(1)


def test_sole_replica_keeps_the_intact_records_at_the_start_of_a_truncated_segment_file(alone):
    damage_file(alone, 1, "truncated", 0)
    lost = alone.lost_among(ALL)
    assert 0 < lost[0] <= lost[-1] < RECORDS - 1


def test_missing_segment_file_is_used_again_once_restored(alone):
    name = alone.place(1, 5)[0]
    files = alone.nodes[1].store.disk.files
    alone.lose_file(1, 5)
    assert 5 in alone.lost_among(ALL)
    files.put_back(name)
    alone.eventually(lambda: alone.is_whole(1))
    assert alone.lost_among(ALL) == []


def test_fetch_stops_before_lost_records_and_then_reports_their_offsets(alone):
    alone.flip(1, 5)
    assert [batch.base_offset for batch in alone.fetch(1, 0).batches] == [0, 1, 2, 3, 4]
    with pytest.raises(DataLoss, check=lambda error: error.metadata == {"first_offset": "5", "next_offset": "6"}):
        alone.fetch(1, 5)
    (alert,) = alone.alerts(1)
    assert "give-up-lost orders 0 --first 5 --last 5" in alert


@pytest.mark.parametrize("further", [0, 5])
def test_delete_records_succeeds_up_to_and_beyond_a_lost_segment_file(alone, further):
    alone.lose_file(1, 0)
    lost = alone.lost_among(ALL)
    alone.delete_before(before := lost[-1] + further)
    alone.restart(1)
    assert alone.lost_among(range(before, alone.fill(1).stop)) == ([] if further else [before])


def test_sole_replica_accepts_writes_after_losing_its_newest_segment(alone):
    alone.lose_file(1, RECORDS - 1)
    alone.restart(1)
    assert alone.lost_among([0, RECORDS - 1, *alone.fill(1)]) == [RECORDS - 1]


def test_sole_replica_starts_without_its_last_two_segments(alone):
    alone.restart(1)  # The lost entries then span two terms.
    last = alone.fill(10)[-1]
    for offset in (last, RECORDS - 1):
        alone.lose_file(1, offset)
    alone.restart(1)
    lost = alone.lost_among(range(alone.fill(1).stop))
    assert lost == list(range(lost[0], last + 1))
    assert alone.give_up(lost[0], last) == len(lost)
    alone.restart(1)
    assert alone.lost_among([0, *alone.fill(1)]) == []


def test_replica_serves_lost_records_again_when_their_segment_file_is_put_back(alone):
    name = alone.place(1, RECORDS - 1)[0]
    files = alone.nodes[1].store.disk.files
    alone.lose_file(1, RECORDS - 1)
    alone.restart(1)
    assert alone.group(alone.lead, GROUP).has_stand_ins
    files.put_back(name)
    alone.eventually(lambda: not alone.group(1, GROUP).has_stand_ins)
    assert alone.lost_among(range(alone.fill(1).stop)) == []


def test_lost_segment_is_repaired_without_a_rebuild_despite_a_stale_stored_commit_index(cluster):
    node = cluster.nodes[1]
    row = cluster.group(1, GROUP).row
    cluster.lose_file(1, RECORDS - 1)
    node.kill()
    node.store.write([PutReplica(replace(row, commit_index=1))])
    node.store.close()
    node.boot()
    cluster.eventually(lambda: cluster.is_whole(1))
    assert (cluster.group(1, GROUP).end_offset, cluster.rebuilds()) == (RECORDS, 0)


def test_accepting_data_loss_skips_only_the_lost_records_within_the_given_offset_range(alone):
    for offset in (5, 6, 8):
        alone.flip(1, offset)
    assert alone.lost_among(ALL) == [5, 6, 8]
    for first, last in ((0, 4), (5, 5)):
        with pytest.raises(PreconditionFailed):
            alone.give_up(first, last)
    assert alone.give_up(0, 7) == 2
    alone.restart(1)
    assert [alone.read(offset) for offset in range(4, 8)] == [4, None, None, 7]
    assert alone.lost_among([8]) == [8]


def test_simulator_invariant_fails_if_a_lost_record_is_skipped_without_an_operator_accepting_it(alone):
    lose_everywhere(alone, 5)
    alone.checker.histories.for_group(GROUP).given_up = [range(5), range(6, RECORDS)]

    def destroy_and_check():
        alone.do(1, alone.node_core(1).repairer.abandon_lost_records(GROUP, [1], range(5, 6)))
        alone.checker.check_all_replicas()

    with pytest.raises(AssertionError, match="neither deleted nor given up"):
        destroy_and_check()


def test_skipping_a_lost_metadata_log_entry_logs_a_warning_instead_of_a_successful_repair(alone, monkeypatch):
    monkeypatch.setattr(file_repair, "_log", log := Mock())
    generation = alone.group(1).generation
    first = alone.nodes[1].logs.catalog.get(generation)[0]
    alone.nodes[1].store.disk.files.lose(file_name(generation, first.number))
    alone.restart(1)
    alone.eventually(lambda: log.warning.called)
    assert [call.args for call in log.warning.call_args_list] == [("lost entries were replaced",)]
    log.info.assert_not_called()


def test_node_halted_by_a_lost_metadata_log_segment_does_not_tell_the_operator_to_add_it_again(cluster):
    generation = cluster.group(1).generation
    segments = cluster.nodes[1].logs.catalog.get(generation)
    for number in cluster.nodes:
        cluster.stop(number)
    cluster.nodes[1].store.disk.files.lose(file_name(generation, segments[-1].number))
    cluster.nodes[1].boot()
    cluster.pass_time(1)
    assert cluster.group(1).status.is_halted
    assert cluster.node_core(1)._control_loop.admission_advice == ""


def lose_everywhere(cluster, *offsets):
    for number in cluster.nodes:
        for offset in offsets:
            cluster.flip(number, offset)
    assert cluster.lost_among(offsets) == list(offsets)


def time_out_on(monkeypatch, silent):
    """Let the node `silent` fail once it is asked to give records up."""
    give_up_on = Repairer._abandon_on_node

    async def failing(self, node, group, offsets):
        if offsets and node == silent:
            raise DeadlineExceeded("no response")
        return await give_up_on(self, node, group, offsets)

    monkeypatch.setattr(Repairer, "_abandon_on_node", failing)


def test_accept_data_loss_command_succeeds_if_the_first_replica_applies_it_and_another_times_out(cluster, monkeypatch):
    lose_everywhere(cluster, 5)
    time_out_on(monkeypatch, 3)
    assert cluster.give_up(5, 5) == 1
    cluster.eventually(lambda: all(map(cluster.is_whole, cluster.nodes)), 90)


def test_accepting_data_loss_has_an_unknown_outcome_if_the_first_replica_times_out(cluster, monkeypatch):
    lose_everywhere(cluster, 5)
    time_out_on(monkeypatch, 1)
    with pytest.raises(DeadlineExceeded, check=lambda error: error.outcome is Outcome.UNKNOWN):
        cluster.give_up(5, 5)


def test_accepting_the_loss_of_two_ranges_returns_a_partial_count_if_the_second_fails(alone, monkeypatch):
    lose_everywhere(alone, 5, 8)
    replace_file = FileRepair._replace

    async def failing(self, file, salvaged):
        if 8 in file.offsets:
            raise NotReady("the disk is too full")
        return await replace_file(self, file, salvaged)

    monkeypatch.setattr(FileRepair, "_replace", failing)
    assert alone.give_up(5, 8) == 1
    assert alone.read(5) is None


def test_partition_accepts_writes_when_its_last_record_is_lost_on_all_replicas(cluster):
    for number in cluster.nodes:
        cluster.flip(number, RECORDS - 1, "row")
    for number in (1, 2):
        cluster.restart(number)
    cluster.eventually(lambda: len(cluster.up()) == 3 and all(cluster.known_lost(number) for number in cluster.nodes))
    assert cluster.lost_among([RECORDS - 2, RECORDS - 1, *cluster.fill(1)]) == [RECORDS - 1]
    assert cluster.give_up(RECORDS - 1, RECORDS - 1) == 1
    for number in cluster.nodes:
        cluster.restart(cluster.lead)
        assert cluster.lost_among([RECORDS - 2, *cluster.fill(1)]) == []
        cluster.eventually(lambda number=number: cluster.is_whole(number))


def test_lagging_follower_catches_up_by_snapshot_after_an_operator_accepts_a_lost_record(cluster):
    lead = cluster.lead
    behind, other = cluster.others(lead)
    cluster.stop(behind)
    offsets = cluster.fill(5)
    for number in (lead, other):
        cluster.flip(number, offsets[2])
    cluster.nodes[behind].boot()
    cluster.eventually(lambda: cluster.known_lost(lead) == [offsets[2]])
    cluster.give_up(offsets[2], offsets[2])
    cluster.eventually(lambda: cluster.group(behind, GROUP).machine.next_offset == offsets.stop)
    assert cluster.node_core(behind).received.stats.done == 1
    cluster.stop(lead)
    assert [cluster.read(offset) for offset in offsets[1:4]] == [offsets[1], None, offsets[3]]


def test_queue_dead_letters_a_corrupt_message_as_unreadable_once_an_operator_accepts_its_loss(alone):
    alone.flip(1, 5)
    alone.declare()
    taken = []
    with suppress(DataLoss):
        for _ in range(3):
            taken += [message.offset for message in alone.take()]
    alone.pass_time(2)
    alone.give_up(5, 5)
    alone.pass_time(2)
    taken += [message.offset for _ in range(3) for message in alone.take()]
    assert taken == [offset for offset in ALL if offset != 5]
    alone.pass_time(1)
    assert alone.parked() == {5: "UNREADABLE"}


# -- recovery from a lost quorum ---------------------------------------------------------------------------------------


def fail_reads(cluster, number, rate=1.0):
    cluster.nodes[number].store.disk.files.read_error_rate = rate


def test_records_that_the_disk_refuses_to_read_cannot_be_given_up_and_return_with_the_disk(alone):
    fail_reads(alone, 1)
    with pytest.raises(NotReady):
        alone.fetch(1, 5)
    alone.pass_time(10)
    with pytest.raises(PreconditionFailed):
        alone.give_up(0, RECORDS - 1)
    assert alone.known_lost(1) == []
    fail_reads(alone, 1, 0.0)
    assert alone.lost_among(ALL) == []


def test_disk_that_refuses_all_reads_keeps_its_files_and_is_reported(cluster):
    lead = cluster.lead
    name = cluster.place(lead, 5)[0]
    fail_reads(cluster, lead)
    with pytest.raises(NotReady):
        cluster.fetch(lead, 5)
    cluster.pass_time(10)
    assert name in cluster.nodes[lead].store.disk.files.names()
    assert cluster.node_core(lead).repairer.files.repaired_files == 0
    assert any("read errors" in alert for alert in cluster.alerts(lead))
    fail_reads(cluster, lead, 0.0)
    assert cluster.lost_among(ALL) == []


def test_leader_that_cannot_read_its_files_leads_again_only_when_it_can(cluster):
    cluster.pass_time(35)
    lead = cluster.lead
    fail_reads(cluster, lead)
    assert cluster.lost_among(ALL) == []
    term = cluster.group(cluster.lead, GROUP).node.term
    cluster.pass_time(70)
    assert cluster.lead != lead
    assert cluster.group(cluster.lead, GROUP).node.term == term
    fail_reads(cluster, lead, 0.0)
    cluster.eventually(lambda: cluster.group(lead, GROUP).is_leader)


def test_records_count_as_lost_once_the_disk_has_refused_them_for_a_long_time(alone, monkeypatch):
    monkeypatch.setattr("raftmq.node.replica.repair.damage.READ_ERRORS_S", 20)
    fail_reads(alone, 1)
    with pytest.raises(NotReady):
        alone.fetch(1, 5)
    alone.eventually(lambda: 5 in alone.known_lost(1))


def test_record_is_not_reported_lost_while_the_disk_with_its_only_good_copy_refuses_reads(cluster):
    lead = cluster.lead
    other, intact = cluster.others(lead)
    fail_reads(cluster, intact)
    for number in (lead, other):
        cluster.flip(number, 5)
    with pytest.raises(NotReady):
        cluster.fetch(lead, 5)
    cluster.pass_time(10)
    assert cluster.known_lost(lead) == []
    fail_reads(cluster, intact, 0.0)
    assert cluster.lost_among(ALL) == []


def set_aside_everywhere(cluster):
    """Do what earlier releases did when they started without their files."""
    cluster.checker.mute()
    for number, node in cluster.nodes.items():
        _, ops = rebuilt_row(cluster.group(number, GROUP).row, 1_000)
        assert isinstance(ops[-1], PutReplica)
        node.kill()
        node.store.write(ops)
        node.store.close()


def plan_of(cluster):
    cluster.pass_time(3)
    return cluster.do(1, cluster.node_core(1).recovery.plan())[0]


def recover(cluster):
    plan = plan_of(cluster)
    cluster.do(1, cluster.node_core(1).recovery.execute_plan(plan.id))


@pytest.mark.parametrize("start", [0, 12])
def test_recovery_restores_replica_data_quarantined_by_an_older_release(cluster, start):
    cluster.delete_before(start)
    set_aside_everywhere(cluster)
    for node in cluster.nodes.values():
        node.boot()
    recover(cluster)
    assert cluster.fill(1) == range(RECORDS, RECORDS + 1)
    assert cluster.lost_among(range(start, RECORDS + 1)) == []


def test_operator_can_accept_the_loss_of_a_corrupt_record_after_a_quorum_recovery(cluster):
    cluster.checker.mute()
    for number in (2, 3):
        cluster.stop(number)
    cluster.flip(1, 5)
    cluster.pass_time(10)
    recover(cluster)
    cluster.pass_time(3)
    assert cluster.lost_among([5]) == [5]
    assert cluster.give_up(5, 5) == 1
    assert cluster.read(5) is None


def test_recovery_plan_lists_the_damaged_data_that_it_would_lose(cluster):
    for number in cluster.nodes:
        cluster.lose_file(number, 0)
    set_aside_everywhere(cluster)
    for node in cluster.nodes.values():
        node.boot()
    (lost,) = plan_of(cluster).groups
    assert (lost.best.end_offset, lost.damaged) == (0, ((1, RECORDS), (2, RECORDS), (3, RECORDS)))


def test_recovery_plan_lists_data_that_was_set_aside_even_if_it_cannot_be_read_now(cluster, monkeypatch):
    monkeypatch.setattr("raftmq.node.replica.repair.set_aside.load_machine", Mock(side_effect=StorageError("EIO")))
    set_aside_everywhere(cluster)
    for node in cluster.nodes.values():
        node.boot()
    (lost,) = plan_of(cluster).groups
    assert lost.damaged == ((1, 0), (2, 0), (3, 0))


def test_quorum_recovery_makes_halted_replicas_non_voting_and_then_rebuilds_them(cluster):
    for number in (2, 3):
        cluster.process(number).post(cluster.group(number, GROUP).halt, "unreadable", True)
    cluster.nodes[2].store.corrupted = cluster.nodes[3].store.corrupted = 1
    for number in (2, 3):
        cluster.node_core(number).repairer._spare_bytes = lambda: 0
    recover(cluster)
    assert all(cluster.nodes[number].durable.rows[GROUP].suspect for number in (2, 3))
    for number in (2, 3):
        cluster.node_core(number).repairer._spare_bytes = lambda: 1 << 40
    cluster.eventually(lambda: all(cluster.group(number, GROUP).end_offset == RECORDS for number in (2, 3)))
    cluster.eventually(lambda: cluster.rebuilds() == 2 and len(cluster.group(1, GROUP).voters()) == 3)
    assert cluster.lost_among(ALL) == []


def test_leader_of_two_replicas_that_loses_its_last_segment_repairs_it_without_a_rebuild():
    with with_files(2) as cluster:
        cluster.fill(RECORDS)
        lead = cluster.lead
        for offset in range(RECORDS, RECORDS + 3):
            cluster.produce(lead, b"%019d %020d" % (offset, offset))
        node = cluster.nodes[lead]
        cluster.until(lambda: node.logs.catalog.get(node.durable.rows[GROUP].generation)[-1].next_offset == RECORDS + 3)
        node.store.sync_log()
        name = cluster.place(lead, RECORDS + 2)[0]
        for number in cluster.nodes:
            cluster.stop(number)
        cluster.nodes[lead].store.disk.files.lose(name)
        for node in cluster.nodes.values():
            node.boot()
        cluster.eventually(lambda: all(map(cluster.is_whole, cluster.nodes)))
        assert (cluster.lost_among(range(RECORDS + 3)), cluster.rebuilds()) == ([], 0)
