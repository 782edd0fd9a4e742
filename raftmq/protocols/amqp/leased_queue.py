"""A queue whose messages are elsewhere, in a topic or in another node's memory, and are leased from there.

    source ──receive, as many as consumers have room for──> consumers ──verdicts, many to a call──> source
      ^──────────────── extend, for as long as a message has no verdict ──────────────┘

All consumers that a queue has at this node are one worker. A message is leased before a client gets it, and stays so
until its verdict is safe at the source. So whenever this node dies, each message is either acknowledged, or comes
again: none is lost. One whose acknowledgement was under way at that moment comes again, too, as AMQP allows.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, Protocol, TypeVar

import structlog

from raftmq.errors import NotFound, QueuePaused, RaftmqError
from raftmq.protocols.amqp.context import PAUSE_MAX_S, PAUSE_S, Parts, Progress
from raftmq.protocols.amqp.declarations import LEASE_MS, Declared
from raftmq.protocols.amqp.queue import Message, Queue, Taker, Verdict

_log = structlog.get_logger(__name__)

T = TypeVar("T")
RECEIVE_MAX = 800
AHEAD_MIN = 100
TOKENS_MAX = 10_000
WAIT_MS = 10_000
EXTEND_EVERY_S = LEASE_MS / 5_000
SURPLUS_S = 0.2
"""How long a message waits here for a consumer to have room."""
BURIAL_S = 1.0
GATHER_S = 0.01


class Received(NamedTuple):
    messages: list[Message]
    ready: int
    """How many more there are."""
    late: int = 0
    """Acknowledgements that came too late."""


class Source(Protocol):
    """Where the messages are. All of it raises RaftmqError."""

    @property
    def identity(self) -> object:
        """Differs from that of another queue of the same name."""

    async def receive(
        self, worker: str, attempt: str, count: int, wait_ms: int, acks: Sequence[bytes] = ()
    ) -> Received:
        """Acknowledge `acks`, and lease messages. The same `attempt` again gets the same messages."""

    async def leave(self, worker: str) -> None:
        """End the worker's wait."""

    async def settle(self, verdict: Verdict, tokens: Sequence[bytes]) -> int:
        """Safe to repeat. Returns for how many it was too late."""

    async def extend(self, tokens: Sequence[bytes]) -> None:
        """For each token, all that was leased together with it."""

    async def flush(self) -> None:
        """Return when all has arrived that was published through this node."""

    async def has_dead_letters(self) -> bool:
        """That are yet to reach their queues."""

    async def count(self, *, is_use: bool) -> int: ...

    async def purge(self) -> int: ...


@dataclass(slots=True, eq=False)
class _Lease:
    token: bytes
    left: int
    """Messages without a verdict that is safe."""
    is_new: bool = True


class LeasedQueue(Queue):
    keeps_content = False

    def __init__(
        self, parts: Parts, key: str, declared: Declared, changed: Callable[[Queue], None], source: Source
    ) -> None:
        super().__init__(key, declared, changed)
        self.source = source
        self._parts = parts
        self._worker = self._new_worker()
        self._surplus: deque[Message] = deque()
        """Leased, and with no consumer yet."""
        self._may_lease_ahead = not {"x-max-priority", "x-delivery-limit"} & declared.arguments.keys()
        self._ahead = 0
        self._received_s = 0.0
        self._taken = 0
        """By consumers, since then."""
        self._leases: dict[_Lease, None] = {}
        self._verdicts: dict[Verdict, list[Message]] = {}
        self._settled = Progress()
        self._returned = 0
        """How far that has to come for all messages to be back that were put back."""
        self._sending = asyncio.Lock()
        """Held while verdicts are under way: so they become safe in their order."""
        self._is_waiting = False
        self._has_backlog = False
        """More messages were ready when the last ones were leased."""
        self._wanted = asyncio.Event()
        self._gathering: tuple[asyncio.Event, asyncio.TimerHandle] | None = None
        self._pulling: asyncio.Task[None] | None = None
        self._leaving: asyncio.Task[None] | None = None
        self._settling: asyncio.Task[None] | None = None
        self._extending: asyncio.Task[None] | None = None

    def _new_worker(self) -> str:
        return f"amqp-node-{self._parts.cluster.node_id}-{secrets.token_hex(4)}"

    # -- messages in -------------------------------------------------------------------------------------------------

    def feed(self) -> None:
        while self._surplus and (taker := self.consumers.next()) is not None:
            count = min(len(self._surplus), taker.room() if len(self.consumers) == 1 else 1)
            taker.take([self._surplus.popleft() for _ in range(count)])
            self._taken += count
        if self._gathering is not None and not self._are_all_busy():
            self._go_on()
        self._wanted.set()
        if self._pulling is None and self.consumers:
            self._pulling = self._parts.spawn(self._pull())

    async def _pull(self) -> None:
        try:
            while self.consumers:
                self._wanted.clear()
                if self._settled.ended < self._returned:  # they come before the next ones
                    await self._settled.reached(self._returned)
                elif len(self._surplus) < self._ahead // 2:
                    await self._receive(min(RECEIVE_MAX, self._ahead + self.consumers.room(RECEIVE_MAX)))
                elif self._surplus or not self.consumers.room(1):
                    if not (self._ahead and self._surplus):  # else they go along with the next call, or after SURPLUS_S
                        self._send_verdicts()
                    await self._wait_for_room()
                else:
                    await self._gathered()
                    if self._settled.ended >= self._returned and (room := self.consumers.room(RECEIVE_MAX)):
                        await self._receive(room)
        except RaftmqError as error:
            if not isinstance(error, NotFound):
                _log.warning("amqp consumers cancelled", queue=self.key, reason=error.reason, detail=error.message)
            self.end()
        finally:
            self._pulling, self._has_backlog = None, False
            self._send_verdicts()
            self._give_back()

    def _are_all_busy(self) -> bool:
        return bool(self.consumers) and all(taker.is_busy() for taker in self.consumers)

    async def _gathered(self) -> None:
        """Acknowledgements come one by one, and a call costs the nodes as much as a hundred messages in it. So while no
        consumer would notice, both kinds of calls wait for more, and then leave together."""
        if self._gathering is None and self._are_all_busy():
            self._gathering = asyncio.Event(), asyncio.get_running_loop().call_later(GATHER_S, self._go_on)
        if self._gathering is not None:
            await self._gathering[0].wait()

    def _go_on(self) -> None:
        if self._gathering is not None:
            (gathered, timer), self._gathering = self._gathering, None
            timer.cancel()
            gathered.set()

    async def _wait_for_room(self) -> None:
        try:
            async with asyncio.timeout_at(self._received_s + SURPLUS_S if self._surplus else None):
                await self._wanted.wait()
        except TimeoutError:
            self._give_back()

    async def _receive(self, room: int) -> None:
        ask = partial(self.source.receive, self._worker, secrets.token_hex(8), room)
        received = None
        if self._has_backlog and self._settling is None and 0 < len(self._verdicts.get(Verdict.ACK, ())) <= TOKENS_MAX:
            with suppress(RaftmqError):  # then each of the two is repeated by itself
                received = await self._along_with_acknowledgements(ask)
        if received is None:
            self._has_backlog, self._is_waiting = False, True
            self._send_verdicts()
            try:
                received = await self._patiently(
                    partial(ask, 0 if self._ahead else WAIT_MS), lambda: bool(self.consumers)
                )
            finally:
                self._is_waiting = False
        if received is not None:
            self._has_backlog = received.ready > 0
            self._pace(received)
            self._surplus += self._hold(received.messages)
            self.feed()

    def _pace(self, received: Received) -> None:
        """Lease ahead what quick consumers will take in half of `SURPLUS_S`: then they do not wait for the disks, and
        calls are few. Only of a backlog so deep that no other node goes short by it; and not where it could show, by
        a message that has to be next, or a delivery that is counted though this node died before it."""
        now = asyncio.get_running_loop().time()
        expected = int(self._taken * SURPLUS_S / 2 / max(0.001, now - self._received_s))
        may = self._may_lease_ahead and self._settled.ended >= self._returned and self._taken >= AHEAD_MIN
        self._ahead = min(expected, RECEIVE_MAX, received.ready // 4) if may and expected >= AHEAD_MIN else 0
        self._taken, self._received_s = 0, now

    async def _along_with_acknowledgements(self, ask: Callable[[int, list[bytes]], Awaitable[Received]]) -> Received:
        """One call, and one entry of the log. It does not wait for messages: the acknowledgements would, too."""
        async with self._sending:
            messages, begun = self._verdicts.pop(Verdict.ACK), self._settled.begun
            try:
                received = await ask(0, [message.token for message in messages])
            except BaseException:
                self._verdicts.setdefault(Verdict.ACK, []).extend(messages)
                raise
            self._is_safe(Verdict.ACK, messages, received.late)
            self._settled.reach(begun)
            return received

    async def _patiently(self, ask: Callable[[], Awaitable[T]], is_wanted: Callable[[], bool]) -> T | None:
        """The answer, however often it has to be asked for. None: it is wanted no more. Raises what will not pass."""
        pause_s = PAUSE_S
        while True:
            try:
                return await ask()
            except RaftmqError as error:
                if not error.retriable:
                    raise
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, PAUSE_MAX_S)
            if not is_wanted():
                return None

    def _hold(self, messages: list[Message]) -> list[Message]:
        if messages:
            lease = _Lease(messages[0].token, len(messages))
            self._leases[lease] = None
            for message in messages:
                message.place = lease
            self._extending = self._extending or self._parts.spawn(self._extend())
        return messages

    def _give_back(self) -> None:
        self._ahead = 0
        if self._surplus:
            surplus, self._surplus = self._surplus, deque()
            self.settle(Verdict.UNDELIVERED, surplus)

    def remove(self, taker: Taker) -> None:
        super().remove(taker)
        self._go_on()
        self._wanted.set()
        if not self.consumers and not self.is_gone:
            self._leaving = self._leaving or self._parts.spawn(self._leave())

    async def _leave(self) -> None:
        """End the call that waits, and let the next worker be the active one."""
        try:
            if not self._is_waiting:
                await self._settled.caught_up()  # the next one begins with what was put back
            while not self.consumers:
                with suppress(RaftmqError):
                    await self.source.leave(self._worker)
                if self._pulling is None or (await asyncio.wait({self._pulling}, timeout=PAUSE_S))[0]:
                    return  # else it has overtaken the call that it was to end
        finally:
            self._leaving = None

    # -- verdicts out ------------------------------------------------------------------------------------------------

    def settle(self, verdict: Verdict, messages: Sequence[Message]) -> None:
        self._verdicts.setdefault(verdict, []).extend(messages)
        self._settled.begun += 1
        if verdict is Verdict.REQUEUE or verdict is Verdict.UNDELIVERED:
            self._returned, self._taken = self._settled.begun, 0
            if self._ahead:
                self._give_back()  # behind those that are put back
        if verdict is Verdict.ACK and self._has_backlog and self._pulling is not None:
            self._wanted.set()  # it goes along with the next call for messages
        else:
            self._send_verdicts()

    def _send_verdicts(self) -> None:
        if self._settling is None and self._verdicts:
            self._settling = self._parts.spawn(self._settle_all())

    async def _settle_all(self) -> None:
        try:
            while self._verdicts:
                await self._gathered()
                async with self._sending:
                    verdicts, self._verdicts, begun = self._verdicts, {}, self._settled.begun
                    for verdict, messages in verdicts.items():
                        for at in range(0, len(messages), TOKENS_MAX):
                            await self._settle(verdict, messages[at : at + TOKENS_MAX])
                    self._settled.reach(begun)
                if self._has_backlog and self._pulling is not None and self._verdicts.keys() == {Verdict.ACK}:
                    self._wanted.set()
                    return
        finally:
            self._settling = None

    async def _settle(self, verdict: Verdict, messages: Sequence[Message]) -> None:
        tokens = [message.token for message in messages]
        try:
            late = await self._patiently(lambda: self.source.settle(verdict, tokens), lambda: not self.is_gone)
        except RaftmqError as error:
            late = 0 if isinstance(error, NotFound) else len(tokens)
        self._is_safe(verdict, messages, late or 0)

    def _is_safe(self, verdict: Verdict, messages: Sequence[Message], late: int) -> None:
        """The source has answered; for `late` of them, that their leases were over."""
        if late and verdict is Verdict.ACK:
            self._parts.messages["acknowledged_late"] += late
            for tell in dict.fromkeys(message.too_late for message in messages if message.too_late):
                tell()
            if self._parts.is_news("late", self.key):
                _log.warning("amqp acknowledgements came too late", queue=self.key, messages=late)
        for message in messages:
            lease = message.place
            lease.left -= 1
            if not lease.left:
                del self._leases[lease]

    async def _extend(self) -> None:
        try:
            while self._leases and not self.is_gone:
                await asyncio.sleep(EXTEND_EVERY_S)
                tokens = [lease.token for lease in self._leases if not lease.is_new]
                for lease in self._leases:
                    lease.is_new = False
                for at in range(0, len(tokens), TOKENS_MAX):
                    with suppress(RaftmqError):  # there are further tries; and without a leader no lease runs
                        await self.source.extend(tokens[at : at + TOKENS_MAX])
        finally:
            self._extending = None

    # -- what channels ask -------------------------------------------------------------------------------------------

    async def flush(self) -> None:
        await self._until_all_is_there()
        await self._settled.caught_up()

    async def until_buried(self) -> None:
        with suppress(RaftmqError, TimeoutError):
            async with asyncio.timeout(BURIAL_S):
                await self._settled.caught_up()
                while await self.source.has_dead_letters():  # noqa: ASYNC110  it asks another node
                    await asyncio.sleep(PAUSE_S / 10)

    async def _until_all_is_there(self) -> None:
        self._go_on()
        await self.source.flush()
        if self._leaving is not None:
            await asyncio.wait({self._leaving})
        self._give_back()
        self._send_verdicts()
        await self._settled.reached(self._returned)

    async def get(self) -> tuple[Message | None, int]:
        await self._until_all_is_there()  # the acknowledgement of the one before may go along with it
        worker, attempt = self._new_worker(), secrets.token_hex(8)

        async def ask() -> Received | None:
            with suppress(QueuePaused):
                return await self.source.receive(worker, attempt, 1, 0)
            return None

        received = await self._patiently(ask, lambda: not self.is_gone)
        messages, ready, _ = received or Received([], 0)
        if "x-single-active-consumer" in self.declared.arguments:
            with suppress(RaftmqError):
                await self.source.leave(worker)
        return next(iter(self._hold(messages)), None), ready

    async def count(self, *, is_use: bool = False) -> int:
        await self.flush()
        return await self._patiently(lambda: self.source.count(is_use=is_use), lambda: not self.is_gone) or 0

    async def purge(self) -> int:
        await self.flush()
        return await self.source.purge()
