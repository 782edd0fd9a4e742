"""Each check of the demo passes for a good run, and fails for the fault that it should detect."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from raftmq.cli.commands.demo import delivery_verification
from raftmq.cli.commands.demo.delivery_verification import ReadRecord, SentRecord
from raftmq.testing.history.history import ReplicaFingerprint

SENT = [
    SentRecord(0, b"N1", b"d0", 0, 0),
    SentRecord(1, b"N2", b"d1", 1, 0),
    SentRecord(2, None, b"d2", 1, 1),
    SentRecord(3, b"N1", b"d3", 0, 1),
]
READ = [
    ReadRecord(0, 0, 0, b"N1", b"d0"),
    ReadRecord(0, 1, 3, b"N1", b"d3"),
    ReadRecord(1, 0, 1, b"N2", b"d1"),
    ReadRecord(1, 1, 2, None, b"d2"),
]
EQUAL = [
    ReplicaFingerprint(node, f"{partition}", 7 + partition, f"hash{partition}", 2)
    for node in (1, 2, 3)
    for partition in (0, 1)
]


def failed(
    sent: Sequence[SentRecord] = SENT,
    read: Sequence[ReadRecord] = READ,
    replicas: Sequence[ReplicaFingerprint] = EQUAL,
    rows: int = 4,
) -> dict[str, str]:
    """Checks that do not hold, with their evidence."""
    found = delivery_verification.verify_delivery(rows, sent, read, replicas, [1, 2, 3])
    return {check.name: check.evidence for check in found if not check.passed}


def test_demo_delivery_verification_passes_if_every_sent_record_is_read_back_unchanged() -> None:
    assert failed() == {}
    assert failed(read=list(reversed(READ))) == {}, "the order in which partitions were read does not matter"


def test_demo_delivery_verification_fails_if_an_input_row_was_never_acknowledged() -> None:
    assert failed(rows=5) == {"all acknowledged": "1: row 4"}
    assert failed([])["all acknowledged"] == "4: row 0, row 1, row 2, ..."


def test_demo_detects_a_lost_record() -> None:
    assert "row 0 was acknowledged at" in failed(read=READ[1:])["nothing lost"]


@pytest.mark.parametrize(
    "changed", [ReadRecord(0, 0, 0, b"N1", b"xx"), ReadRecord(0, 0, 0, b"N9", b"d0"), ReadRecord(0, 0, 0, None, b"d0")]
)
def test_demo_detects_a_changed_key_or_value(changed: ReadRecord) -> None:
    assert "row 0 was acknowledged at" in failed(read=[changed, *READ[1:]])["nothing lost"]


def test_demo_detects_a_duplicate_row() -> None:
    assert "row 0 is stored twice:" in failed(read=[*READ, READ[0]._replace(offset=2)])["nothing twice"]


def test_demo_detects_a_duplicate_offset() -> None:
    assert "nothing twice" in failed(read=[ReadRecord(0, 1, 9, None, b"d9"), *READ])


def test_demo_detects_a_record_that_was_never_sent() -> None:
    assert "1 offset 2" in failed(read=[*READ, ReadRecord(1, 2, -1, None, b"d9")])["nothing foreign"]


def test_demo_verification_fails_if_records_with_the_same_key_are_out_of_order() -> None:
    sent = [SentRecord(0, b"N1", b"d0", 0, 1), *SENT[1:3], SentRecord(3, b"N1", b"d3", 0, 0)]
    read = [READ[0]._replace(offset=1), READ[1]._replace(offset=0), *READ[2:]]
    assert [*failed(sent, read)] == ["each key in row order"]


def test_demo_verification_fails_if_records_with_the_same_key_are_in_two_partitions() -> None:
    sent = [*SENT[:3], SentRecord(3, b"N1", b"d3", 1, 2)]
    read = [READ[0], *READ[2:], READ[1]._replace(partition=1, offset=2)]
    assert failed(sent, read)["each key in row order"] == "1: key N1 is in several partitions"


@pytest.mark.parametrize("change", [{"chain": "other"}, {"log_index": 6}, {"chain": ""}, {"log_index": 0}])
def test_demo_detects_a_diverged_or_empty_replica(change: dict[str, str | int]) -> None:
    assert "0: node 1" in failed(replicas=[EQUAL[0]._replace(**change), *EQUAL[1:]])["replicas equal"]  # type: ignore[arg-type]


def test_demo_delivery_verification_fails_if_a_node_does_not_report_its_replica() -> None:
    assert failed(replicas=EQUAL[:-1]) == {"replicas equal": "1: node 3 does not report 1"}


def test_demo_value_checksum_differs_for_different_bytes_and_treats_none_as_empty() -> None:
    assert delivery_verification.digest(b"a") != delivery_verification.digest(b"b")
    assert delivery_verification.digest(None) == delivery_verification.digest(b"")
