"""Backpressure errors do not reveal the names of groups that the producer may not see."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from raftmq.common import grpc_status
from raftmq.common.auth.acl_rules import NAME_MAX, Resource
from raftmq.common.auth.permissions import Sees
from raftmq.errors import QueueFull
from raftmq.node.broker.security.redaction import redact_error, redact_results, with_redaction
from raftmq.node.partition.leader.queue_full import (
    CONSUMER_GROUP,
    QUEUE_GROUP,
    NamedGroup,
    build_queue_full_error,
    slowest_group_metadata,
)
from raftmq.protocols.amqp.queues.publish_batcher import Outbox
from raftmq.v1 import exchanges_pb2

LIMIT = {"measure": "records", "depth": "5", "limit": "4", "overflow": "BLOCK"}
FULL = build_queue_full_error(LIMIT | {"queue_group": "audit"})


def blame(name: str, kind: str = CONSUMER_GROUP) -> QueueFull:
    return build_queue_full_error(LIMIT | slowest_group_metadata(NamedGroup(kind, name)))


def allow(group: str) -> Sees:
    return lambda resource, name: (resource, name) == (Resource.GROUP, group)


def forward(error: QueueFull) -> QueueFull:
    """Return the error as another node receives it, with long texts cut."""
    return grpc_status.from_message(grpc_status.to_message(error))


def test_queue_full_error_hides_a_queue_group_that_the_caller_may_not_see() -> None:
    assert redact_error(FULL, allow("audit")) is FULL
    hidden = redact_error(FULL, allow("billing"))
    assert "with this batch a group would have 5 records in its backlog" in hidden.message
    assert (hidden.metadata, hidden.retry_after_ms) == (LIMIT, FULL.retry_after_ms)


@pytest.mark.parametrize("kind", [CONSUMER_GROUP, QUEUE_GROUP])
@pytest.mark.parametrize("name", ["merger acme billing", "billing merger", "queue group billing", " billing"])
def test_whole_name_of_a_group_decides_whether_it_is_hidden(kind: str, name: str) -> None:
    error = forward(blame(name, kind))
    assert name in redact_error(error, allow(name)).message
    hidden = redact_error(error, allow("billing"))
    assert "billing" not in hidden.message
    assert hidden.metadata == LIMIT


@pytest.mark.parametrize("letter", ["x", "\N{SNOWMAN}"])
def test_name_that_was_cut_between_nodes_is_hidden(letter: str) -> None:
    name = letter * NAME_MAX
    hidden = redact_error(forward(blame(name)), lambda _, asked: asked != name)
    assert letter not in hidden.message
    assert hidden.metadata == LIMIT


def test_group_from_a_node_that_sends_no_kind_is_hidden() -> None:
    error = QueueFull(
        "consumer group acme billing is behind", metadata=LIMIT | {"behind": "consumer group acme billing"}
    )
    hidden = redact_error(error, allow("billing"))
    assert "acme" not in hidden.message
    assert hidden.metadata == LIMIT


def test_name_is_only_under_the_key_that_earlier_releases_remove() -> None:
    assert [key for key, value in blame("acme").metadata.items() if "acme" in value] == ["behind"]


def test_error_of_a_waiting_producer_keeps_its_message_and_loses_the_group() -> None:
    error = build_queue_full_error(blame("acme").metadata | {"waiting": "true"})
    hidden = redact_error(error, allow("billing"))
    assert (hidden.message, hidden.metadata) == (error.message, LIMIT | {"waiting": "true"})


def test_queue_full_errors_of_streams_and_publishes_hide_groups_the_caller_may_not_see() -> None:
    def refuse() -> None:
        raise FULL

    with pytest.raises(QueueFull, check=lambda error: "audit" not in error.message):
        with_redaction(lambda made: made(), lambda *_: False)(refuse)
    response = exchanges_pb2.PublishResponse()
    result = response.results.add(topic="orders", error=grpc_status.to_message(FULL))
    result.partitions.add(error=grpc_status.to_message(blame("acme billing")))
    redact_results(response, allow("billing"))
    text = response.SerializeToString()
    assert b"audit" not in text
    assert b"acme" not in text


async def test_reason_that_blocked_amqp_connections_get_names_no_group() -> None:
    context = SimpleNamespace(stall_reason="")
    pause = asyncio.create_task(Outbox._back_off(SimpleNamespace(_context=context), blame("acme"), 1))
    await asyncio.sleep(0)
    assert "5 records" in context.stall_reason
    assert "acme" not in context.stall_reason
    pause.cancel()
