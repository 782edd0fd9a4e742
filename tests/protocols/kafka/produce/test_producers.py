"""Ids of idempotent producers."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raftmq import errors
from raftmq.node.net.interceptor import CallCounts
from raftmq.protocols.kafka.produce.transactions import PRODUCER_EPOCH_MAX, TransactionHandlers
from raftmq.protocols.kafka.session import KafkaSession
from raftmq.protocols.kafka.wire.errors import ErrorCode
from tests.node.broker.cluster import running


async def test_init_producer_id_returns_a_new_id_when_the_producer_epoch_is_exhausted() -> None:
    async with running(1) as (node,):
        handlers = TransactionHandlers()
        session = KafkaSession(node.access, CallCounts(), "host")
        answers = []
        for producer, epoch in ((-1, -1), (7, PRODUCER_EPOCH_MAX - 1), (7, PRODUCER_EPOCH_MAX)):
            request = SimpleNamespace(transactional_id=None, producer_id=producer, producer_epoch=epoch)
            answers.append(await handlers.init_producer_id(request, 4, session))
    first, next_epoch, new = answers
    assert next_epoch == {"producer_id": 7, "producer_epoch": PRODUCER_EPOCH_MAX}
    assert first["producer_epoch"] == new["producer_epoch"] == 0
    assert new["producer_id"] not in (7, first["producer_id"])


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (errors.NoLeader, ErrorCode.COORDINATOR_LOAD_IN_PROGRESS),
        (errors.DeadlineExceeded, ErrorCode.COORDINATOR_LOAD_IN_PROGRESS),
        (errors.MemoryPressure, ErrorCode.COORDINATOR_LOAD_IN_PROGRESS),
        (errors.PermissionDenied, ErrorCode.CLUSTER_AUTHORIZATION_FAILED),
    ],
)
async def test_init_producer_id_reports_only_transient_errors_as_a_loading_coordinator(error, code) -> None:
    async def call(*_):
        raise error("no id")

    request = SimpleNamespace(transactional_id=None, producer_id=-1, producer_epoch=-1)
    assert await TransactionHandlers().init_producer_id(request, 4, SimpleNamespace(call=call)) == {"error_code": code}
