"""A backup repairs records that every replica has lost, and the catalog identifies the entries of a lost file."""

from __future__ import annotations

import pytest

from raftmq.core.records.log_entry import build_entry
from raftmq.node.backup import entry_copies
from raftmq.v1 import cluster_pb2
from tests.support.replica.host import GROUP
from tests.support.replica.repair import with_files

pytestmark = pytest.mark.extended

RECORDS = 30
ALL = range(RECORDS)


@pytest.fixture
def cluster():
    with with_files() as cluster:
        for _ in range(3):
            cluster.fill(RECORDS // 3)
        yield cluster


def committed(cluster):
    history = cluster.checker.histories.for_group(GROUP)
    return [history.entry(index) for index in range(1, len(history.chains))]


def lose_everywhere(cluster, offset):
    for number, node in cluster.nodes.items():
        cluster.lose_file(number, offset)
        node.logs.reader.forget()
    cluster.eventually(lambda: all(offset in cluster.known_lost(number) for number in cluster.nodes))
    return cluster.known_lost(1)


def restore(cluster, entries, offsets=ALL):
    restored = 0
    node = cluster.up()[0]
    for part in entry_copies.newest_first(entries, offsets):
        copies = [cluster_pb2.LogEntryCopy(header=header, payload=payload) for header, payload in part]
        request = cluster_pb2.RestoreLostRecordsRequest(topic="orders", entries=copies)
        restored += cluster.do(node, cluster.calling("Cluster/RestoreLostRecords", request, node)).offsets
    return restored


@pytest.mark.parametrize("offset", [0, RECORDS - 1], ids=["first file", "last file"])
def test_backup_restores_a_file_that_every_replica_has_lost(cluster, monkeypatch, offset):
    monkeypatch.setattr(entry_copies, "PART_BYTES", 500)
    lost = lose_everywhere(cluster, offset)
    assert restore(cluster, committed(cluster), range(lost[0], lost[-1] + 1)) >= len(lost)
    assert cluster.lost_among(ALL) == []
    cluster.eventually(lambda: all(map(cluster.is_whole, cluster.nodes)), 120)


def test_replica_that_was_down_gets_restored_records_from_the_others(cluster):
    lose_everywhere(cluster, 0)
    cluster.stop(down := cluster.others(cluster.lead)[0])
    assert restore(cluster, committed(cluster))
    cluster.nodes[down].boot()
    cluster.eventually(lambda: cluster.is_whole(down))


@pytest.mark.quick
def test_lost_records_are_not_restored_from_a_backup_whose_hash_chain_diverges(cluster):
    lost = lose_everywhere(cluster, RECORDS - 1)
    chain = committed(cluster)[0].chain
    other = []
    for entry in committed(cluster)[1:]:
        fields = {name: getattr(entry, name) for name in ("index", "term", "kind", "version", "base_offset", "count")}
        wall_ms = entry.wall_ms + (entry.next_offset > lost[0])  # The two logs part where the loss begins.
        other.append(
            build_entry(
                previous_chain=chain, log_tick=entry.log_tick, wall_ms=wall_ms, inline=entry.inline,
                payload=entry.payload, **fields,
            )
        )  # fmt: skip
        chain = other[-1].chain
    assert restore(cluster, other) == 0
    assert cluster.lost_among(ALL) == lost


@pytest.mark.quick
def test_placeholder_entries_for_a_lost_segment_keep_the_original_raft_terms():
    with with_files(1, summary_every=1_000) as alone:  # A log's summary has its terms too.
        for _ in range(3):
            alone.fill(1)
            alone.restart(1)
            alone.settle()
        alone.fill(1)
        terms = [entry.term for entry in committed(alone)]
        alone.lose_file(1, 0)
        alone.restart(1)
        alone.eventually(lambda: alone.up() and alone.known_lost(1))
        alone.give_up(0, 3)
        node = alone.nodes[1]
        stored = list(node.logs.scan_headers(node.durable.rows[GROUP].generation, 1))
        assert len({entry.term for entry in stored if entry.is_placeholder}) > 1
        assert [entry.term for entry in stored][: len(terms)] == terms


@pytest.mark.quick
def test_replicas_that_lost_an_old_format_segment_recover_its_raft_terms_from_a_peer():
    with with_files(catalogs_terms=False, summary_every=1_000) as cluster:
        cluster.fill(1)
        cluster.restart(cluster.lead)
        cluster.settle()
        cluster.fill(1)
        terms = [entry.term for entry in committed(cluster)]
        restarted = cluster.others(cluster.lead)
        for number, node in cluster.nodes.items():
            cluster.lose_file(number, 1)
            node.logs.reader.forget()
        for number in restarted:
            cluster.restart(number)
        cluster.eventually(lambda: len(cluster.up()) == 3 and all(map(cluster.known_lost, cluster.nodes)))
        cluster.give_up(0, 1)
        cluster.eventually(lambda: all(map(cluster.is_whole, cluster.nodes)))
        for number in restarted:
            assert [cluster.group(number, GROUP).node.term_at(at + 1) for at in range(len(terms))] == terms
