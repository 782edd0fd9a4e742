"""A delayed batch with a message id can be sent again with a later delivery time, on simulated nodes."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from raftmq.core.metadata.feature_gates import CLUSTER_VERSION
from raftmq.errors import InvalidArgument
from raftmq.node.broker import produce
from raftmq.v1 import broker_pb2, types_pb2
from tests.node.broker.queue_nodes import Queues, running, values
from tests.support.errors import field

pytestmark = pytest.mark.extended

DELAY_MS = 20_000


@pytest.fixture
def queues() -> Iterator[Queues]:
    with running() as cluster:
        cluster.declare()
        yield cluster


def delayed(queues: Queues, delay_ms: int = DELAY_MS) -> dict[str, Any]:
    """Return the fields that a client sends now for one delayed record."""
    return {"records": [types_pb2.Record(value=b"7", deliver_at_ms=queues.wall_ms + delay_ms)], "delays_ms": [delay_ms]}


def send(queues: Queues, fields: dict[str, Any]) -> bool:
    request = broker_pb2.ProduceRequest(topic="orders", message_id="m", **fields)
    return queues.call("Broker/Produce", request).receipt.duplicate


def test_new_leader_recognizes_a_repeat_and_delivers_the_message_when_the_first_delay_ends(queues: Queues) -> None:
    assert not send(queues, delayed(queues))
    queues.pass_time(10)
    queues.stop(queues.lead)
    assert send(queues, delayed(queues))
    assert not queues.take()
    queues.pass_time(10)
    assert values(queues.take()) == [7]


def test_ack_and_publish_can_be_repeated_with_the_same_delay(queues: Queues) -> None:
    queues.send(1)
    tokens = [message.token for message in queues.take()]
    for is_repeat in (False, True):
        assert queues.ask("AckAndPublish", tokens=tokens, **delayed(queues)).receipt.duplicate == is_repeat
        queues.pass_time(1)
    with pytest.raises(InvalidArgument, check=field("records")):
        queues.ask("AckAndPublish", tokens=tokens, **delayed(queues, DELAY_MS + 1))


def test_older_cluster_version_stores_the_clients_time_and_its_retry_stays_a_duplicate(
    queues: Queues, monkeypatch: pytest.MonkeyPatch
) -> None:
    fields = delayed(queues)
    queues.pass_time(1)
    with monkeypatch.context() as older:
        older.setattr(produce, "REPEATABLE_DELAYS", CLUSTER_VERSION + 1)
        send(queues, fields)
    assert send(queues, fields)
    fetch = broker_pb2.FetchRequest(topic="orders", partition=0, offset=0, plain_records=True)
    assert [stored.record for stored in queues.call("Broker/Fetch", fetch).records] == fields["records"]


def test_delays_must_match_the_records(queues: Queues) -> None:
    for wrong, name in (
        ({"delays_ms": [1, 1]}, "delays_ms"),
        ({"delays_ms": [2**63]}, "delays_ms[0]"),
        ({"records": [types_pb2.Record()]}, "records[0].deliver_at_ms"),
    ):
        with pytest.raises(InvalidArgument, check=field(name)):
            send(queues, delayed(queues) | wrong)
