"""What the services of the fake cluster have in common."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial, wraps
from typing import TYPE_CHECKING, Any

import grpc

from raftmq.common import grpc_status
from raftmq.errors import RaftmqError

if TYPE_CHECKING:
    from tests.client.fake_broker import FakeCluster


@dataclass(frozen=True)
class Fault:
    """What happens to one call: at most one of these, but for `gate` and `first`."""

    refuse: RaftmqError | None = None
    """Answered instead of being handled."""
    lose_answer: bool = False
    """Handled, then the connection's status is all that comes back: a bare UNAVAILABLE."""
    later: int = 0
    """A bare UNAVAILABLE at once, and handled all the same, but only when so many more calls have come."""
    bare: grpc.StatusCode | None = None
    """Not handled; a status without raftmq's trailers."""
    gate: asyncio.Event | None = None
    """Held until it is set, before anything else."""
    first: Callable[[], None] = field(default=lambda: None, compare=False)
    """Called before anything else."""


class FakeService:
    def __init__(self, cluster: FakeCluster, node_id: int) -> None:
        self._cluster = cluster
        self._node_id = node_id

    async def _handle(self, method: str, context: Any, work: Callable[[], Awaitable[Any]]) -> Any:
        self._cluster.note_call(self._node_id, method)
        fault = self._cluster.next_fault(method) or Fault()
        fault.first()
        if fault.gate is not None:
            await fault.gate.wait()
        await self._cluster.do_postponed()
        if fault.later:
            self._cluster.postpone(fault.later, work)
            await context.abort(grpc.StatusCode.UNAVAILABLE, "injected: delayed")
        if fault.bare is not None:
            await context.abort(fault.bare, "injected")
        try:
            if fault.refuse is not None:
                raise fault.refuse
            reply = await work()
        except RaftmqError as error:
            wire = grpc_status.encode(error)
            context.set_trailing_metadata(wire.trailers)
            await context.abort(getattr(grpc.StatusCode, wire.code), wire.message)
        if fault.lose_answer:
            await context.abort(grpc.StatusCode.UNAVAILABLE, "injected: answer lost")
        if not reply.HasField("header"):
            reply.header.CopyFrom(self._cluster.header(self._node_id))
        return reply


def served(work: Callable[[Any, Any], Awaitable[Any]]) -> Any:
    """A method of a service, by what it makes of a request: the script's faults come before, and the header after."""

    @wraps(work)
    async def call(service: FakeService, request: Any, context: Any) -> Any:
        return await service._handle(work.__name__, context, partial(work, service, request))

    return call
