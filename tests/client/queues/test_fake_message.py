"""Tests the messages with which applications test their handlers."""

from __future__ import annotations

from datetime import timedelta

import pytest

import raftmq
from raftmq import DeadLetter, Retry
from tests.support.client.either_client import block, done

pytestmark = pytest.mark.parametrize("fake", [raftmq.FakeMessage, raftmq.blocking.FakeMessage])


async def test_fake_message_has_every_field_of_a_message(fake):
    message = fake("value", "key", {"tenant": "eu"}, id="a", attempt=3)
    fields = {name: getattr(message, name) for name in raftmq.blocking.BlockingMessage.__annotations__}
    assert fields.items() >= {"value": "value", "key": b"key", "id": "a", "failures": 2, "is_settled": False}.items()
    record = message.as_record()
    assert (record.value, record.id, record.headers[0]) == ("value", "a", ("tenant", b"eu"))


async def test_block_acknowledges_a_fake_message_unless_the_handler_has_settled_it(fake):
    answered, parked, relayed = fake(b""), fake(b""), fake(b"")
    async with block(answered), block(parked), block(relayed):
        await done(answered.reply("pong"))
        await done(answered.extend(timedelta(minutes=1)))
        await done(parked.park("fraud"))
        await done(relayed.ack_and_publish([raftmq.NewRecord("next")]))
    assert (relayed.verdict, relayed.published) == ("ack", [raftmq.NewRecord("next")])
    assert (answered.verdict, answered.replies) == ("ack", ["pong"])
    assert (parked.verdict, parked.reason) == ("park", "fraud")
    with pytest.raises(raftmq.LeaseExpired):
        await done(parked.release())


@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        (KeyError("a"), ("retry", "KeyError: 'a'", None)),
        (Retry("busy", delay_ms=timedelta(seconds=2)), ("retry", "Retry: busy", 2_000)),
        (DeadLetter("fraud"), ("park", "fraud", None)),
    ],
)
async def test_exception_gives_a_fake_message_the_verdict_of_a_worker(fake, error, outcome):
    message = fake(b"")
    with pytest.raises(type(error)):
        async with block(message):
            raise error
    assert (message.verdict, message.reason, message.delay_ms) == outcome
