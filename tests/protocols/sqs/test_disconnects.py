"""A client that disconnects during a long poll does not hide messages from other clients."""

from __future__ import annotations

import asyncio

import pytest

from raftmq.protocols.sqs import receive_and_delete
from tests.support.protocols.simulated import front_end_cluster

pytestmark = pytest.mark.extended


def test_messages_received_as_an_sqs_client_disconnects_are_released(monkeypatch: pytest.MonkeyPatch) -> None:
    poll = receive_and_delete._long_poll

    async def poll_then_disconnect(session, *arguments, **options):
        received = await poll(session, *arguments, **options)
        session.activity.disconnect("the client has left")
        return received

    async def scenario() -> None:
        async with cluster.sqs(1) as sqs, cluster.sqs(2) as leaving:
            queue = await sqs.create("orders", VisibilityTimeout=3_600)
            await sqs.send(queue, "order")
            monkeypatch.setattr(receive_and_delete, "_long_poll", poll_then_disconnect)
            with pytest.raises(ConnectionResetError):
                await leaving.receive(queue, wait=1)
            await asyncio.sleep(5)  # virtual time
            assert await sqs.counts(queue) == (1, 0, 0)

    with front_end_cluster() as cluster:
        cluster.run(scenario())
