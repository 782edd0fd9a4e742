"""The call that carries a queue link, on real sockets."""

from __future__ import annotations

import asyncio

import pytest

from raftmq.common.ids import NodeId
from raftmq.errors import Unavailable

from .nodes import TIMEOUT_S, Node
from .queue_links import CLOSED, LinkEnd, open_link

TWO = NodeId(2)


async def test_messages_arrive_in_order_in_both_directions(pair: tuple[Node, Node]) -> None:
    dialer, listener = await open_link(*pair)
    messages = [b"small", b"x" * 9_000_000, b"", b"last"]
    for message in messages:
        dialer.duplex.send(message)
        listener.duplex.send(message)
    assert not dialer.duplex.has_room
    for end in (dialer, listener):
        assert [await end.next() for _ in messages] == messages
    assert listener.caller == 1


@pytest.mark.parametrize("cause", ["dialer", "listener", "stop", "path"])
async def test_both_ends_learn_once_that_a_link_is_closed(pair: tuple[Node, Node], cause: str) -> None:
    one, two = pair
    dialer, listener = await open_link(one, two)
    if cause == "stop":
        await two.server.close()
    elif cause == "path":
        one.transport.on_path_changed(TWO)
    else:
        (dialer if cause == "dialer" else listener).duplex.close()
    for end in (dialer, listener):
        assert await end.next() is CLOSED
        end.duplex.send(b"late")
        end.duplex.close()
        assert end.events.empty()


async def test_bug_in_a_request_closes_only_the_link(pair: tuple[Node, Node]) -> None:
    dialer, listener = await open_link(*pair)
    listener.on_message = lambda _: 1 / 0
    dialer.duplex.send(b"request")
    assert (await dialer.next(), await listener.next()) == (CLOSED, CLOSED)
    assert not dialer.duplex.connection.reason


@pytest.mark.parametrize("cause", ["starting", "other cluster", "down"])
async def test_link_that_is_not_accepted_is_unavailable(pair: tuple[Node, Node], cause: str) -> None:
    one, two = pair
    if cause == "other cluster":
        two.server.accept_queue_link = LinkEnd().accept_from
        two.server.join_cluster("other")
    elif cause == "down":
        await two.server.close()
    async with asyncio.timeout(TIMEOUT_S):
        with pytest.raises(Unavailable, match="no link to"):
            await one.transport.open_queue_link(TWO, LinkEnd().accept)
