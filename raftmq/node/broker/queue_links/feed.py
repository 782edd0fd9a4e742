"""One worker's messages from a queue, in order.

While its leases are small, the worker has standing credit at the leader, which pushes them. Anything else is a plain
Receive call: the first lease, large leases, a topic with several partitions, a leader without a link, and the one lease
after a subscription has ended. Both ways number their leases alike, so either collects what the other has lost.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable
from enum import Enum, auto

from raftmq.common.ids import GroupId
from raftmq.internal.v1.queue_links_pb2 import LinkResponse
from raftmq.node.background_tasks import complete_future
from raftmq.node.broker.queue_links.client import Link
from raftmq.node.broker.queues.receive import BYTES_MAX
from raftmq.node.queues.subscription import Credit, attempt_id_of
from raftmq.v1.queue_pb2 import ReceiveRequest, ReceiveResponse

WINDOW_BYTES = 256 * 1024
"""A subscription's credit in bytes. It bounds what arrives before any memory is reserved for it."""
SMALL_BYTES = WINDOW_BYTES // 4
"""After a larger lease, the next one is probably too large to be pushed."""
BRIEF_WAIT_MS = 500
"""The wait of the call after a subscription has ended. It asks only that partition, although the topic may have gained
others."""

CallReceive = Callable[[ReceiveRequest, int, GroupId | None], Awaitable[ReceiveResponse]]
"""Makes a Receive call that waits for some milliseconds at the leader of a Raft group."""


class _Next(Enum):
    """How a feed without a subscription asks for its next lease."""

    FETCH = auto()
    FETCH_BRIEFLY = auto()
    SUBSCRIBE = auto()


class _Subscriber:
    """The consumer's end of a subscription."""

    def __init__(self, link: Link, group: GroupId, request: ReceiveRequest, first_lease: int) -> None:
        begun = link.begin(group, self._on_response)
        begun.subscribe.receive.CopyFrom(request)
        begun.subscribe.first_lease = first_lease
        self.link = link
        self._id = begun.id
        self.credit = Credit(0, 0, 0)
        """What the leader has left, including the messages that are on their way."""
        self._bytes_left = 0
        self.pushed: list[ReceiveResponse] = []
        self.has_ended = False
        self.has_left_a_lease = False
        self._waiter: asyncio.Future[None] | None = None

    def top_up(self, credit: Credit) -> None:
        """Raise the leader's credit to `credit` if less than half of that is left, or if the consumers have changed."""
        left = self.credit
        if 2 * left.messages > credit.messages and 2 * self._bytes_left > WINDOW_BYTES and left[1:] == credit[1:]:
            return
        more = self.link.follow_up(self._id).credit
        more.messages = max(0, credit.messages - left.messages)
        more.bytes = WINDOW_BYTES - self._bytes_left
        more.worker_weight = credit.weight
        more.worker_priority = credit.priority
        self.credit = credit._replace(messages=left.messages + more.messages)
        self._bytes_left = WINDOW_BYTES

    def cancel(self) -> None:
        if not self.has_ended:
            self.link.follow_up(self._id).cancel = True

    def wait(self) -> asyncio.Future[None]:
        """Return a future for the next response, or the next call of ``wake``."""
        self._waiter = asyncio.get_running_loop().create_future()
        return self._waiter

    def wake(self) -> None:
        if self._waiter is not None:
            complete_future(self._waiter, None)

    def _on_response(self, response: LinkResponse | None) -> None:
        if response is not None and response.HasField("pushed"):
            pushed = response.pushed
            messages, weight, priority = self.credit
            self.credit = Credit(messages - len(pushed.messages), weight, priority)
            self._bytes_left -= pushed.ByteSize()
            self.pushed.append(pushed)
        else:
            self.has_ended = True
            self.has_left_a_lease = response is not None and response.lease_waits
        self.wake()


class Feed:
    """`request` names the topic, its id, the queue group and the worker. `sole_group` returns the Raft group of the
    topic's partition if it has only one, and `find_link` the link to its leader.

    Only one coroutine of a feed may run at a time. They raise RaftmqError, and are then safe to repeat.
    """

    def __init__(
        self,
        request: ReceiveRequest,
        sole_group: Callable[[], GroupId | None],
        find_link: Callable[[GroupId], Link | None],
        call: CallReceive,
        on_push: Callable[[], None],
    ) -> None:
        request.attempt_id = secrets.token_hex(8)
        self._request = request
        self._sole_group = sole_group
        self._find_link = find_link
        self._call = call
        self._on_push = on_push
        self._next_lease = 0
        self._subscriber: _Subscriber | None = None
        self._next = _Next.FETCH
        self._has_backlog = False

    @property
    def has_credit(self) -> bool:
        """Whether messages may be leased, or are, that no coroutine has returned yet. ``revoke`` ends that."""
        subscriber = self._subscriber
        return subscriber is not None and bool(
            subscriber.pushed or subscriber.has_left_a_lease or subscriber.credit.messages > 0
        )

    async def receive(self, credit: Credit, wait_ms: int) -> list[ReceiveResponse]:
        """Return the next leases, or none after `wait_ms` or an ``interrupt``. A subscription waits without a limit.

        They have more messages than `credit` only if an earlier credit was larger.
        """
        if self._subscriber is None and self._next is _Next.SUBSCRIBE and wait_ms:
            self._subscribe()
        subscriber = self._subscriber
        if subscriber is None:
            return [await self._fetch(credit, wait_ms)]
        if not (wait_ms and subscriber.link.has_memory()):
            return await self.revoke() or [await self._fetch(credit, wait_ms)]
        if not (subscriber.pushed or subscriber.has_ended):
            subscriber.top_up(credit)
            await subscriber.wait()
        return await self._take(subscriber)

    async def revoke(self) -> list[ReceiveResponse]:
        """Take the standing credit back, and return the leases that came first. Repeat this while ``has_credit``."""
        subscriber = self._subscriber
        if subscriber is None:
            return []
        subscriber.cancel()
        while not subscriber.has_ended:
            await subscriber.wait()
        return await self._take(subscriber)

    def interrupt(self) -> None:
        """End the wait of ``receive`` for a push, because the credit has changed."""
        if self._subscriber is not None:
            self._subscriber.wake()

    def close(self) -> None:
        """End the subscription without waiting. The feed can be used again."""
        if self._subscriber is not None:
            self._subscriber.cancel()
            self._subscriber = None
            self._next = _Next.FETCH_BRIEFLY

    def _subscribe(self) -> None:
        if (group := self._sole_group()) is not None and (link := self._find_link(group)) is not None:
            self._subscriber = _Subscriber(link, group, self._request, self._next_lease)

    async def _take(self, subscriber: _Subscriber) -> list[ReceiveResponse]:
        if pushed := subscriber.pushed:
            subscriber.pushed = []
            self._next_lease += len(pushed)
            self._on_push()
            return pushed
        if subscriber.has_ended:
            self.close()
        if subscriber.has_left_a_lease:
            return [await self._fetch(subscriber.credit._replace(messages=1), 0)]
        return []

    async def _fetch(self, credit: Credit, wait_ms: int) -> ReceiveResponse:
        follows_subscription = self._next is _Next.FETCH_BRIEFLY
        if follows_subscription:
            wait_ms = min(wait_ms, BRIEF_WAIT_MS)
        request = ReceiveRequest()
        request.CopyFrom(self._request)
        request.max_messages, request.worker_weight, request.worker_priority = credit
        request.max_wait.FromMilliseconds(wait_ms)
        if self._has_backlog:  # A backlog of large messages must shrink as fast as publishers can add to it.
            request.max_bytes = BYTES_MAX
        if (group := self._sole_group()) is None and not follows_subscription:
            request.ClearField("attempt_id")
        else:
            request.partition = 0
            request.attempt_id = attempt_id_of(request.attempt_id, self._next_lease)
            request.reuse_attempt_id = True
        response = await self._call(request, wait_ms, group)
        self._next_lease += bool(response.messages)
        self._has_backlog = response.ready > 0
        self._next = _Next.SUBSCRIBE if _is_small(response) else _Next.FETCH
        return response


def _is_small(response: ReceiveResponse) -> bool:
    """Judge a lease by its first message, because measuring all of a large one would copy it."""
    messages = response.messages
    return not messages or len(messages) * messages[0].ByteSize() <= SMALL_BYTES
