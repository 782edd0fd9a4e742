"""One connection of a Kafka client, as handlers see it: who it is, and the calls that it may make."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from raftmq.common.auth.authentication import Finish
from raftmq.common.auth.callers import ANONYMOUS, Caller
from raftmq.common.auth.rules import Resource
from raftmq.core.metadata.quota import is_client_id
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.security.authorizer import full_name
from raftmq.node.broker.security.quotas import client_at
from raftmq.node.net.interceptor import CallCounts

CALL_MS = 15_000
"""How long a call may take for which the client's request names no time."""

Address = tuple[str, int]
Answer = Mapping[str, Any]
"""The fields of a response, by their names in the protocol."""


class Beginnings:
    """Tasks of a connection that have been made in this turn of the event loop, and begin in the next one. What begins
    at once while there are any would overtake them."""

    def __init__(self) -> None:
        self._left = 0

    def __bool__(self) -> bool:
        return self._left > 0

    def add(self) -> None:
        """To be called when the tasks have just been made."""
        self._left += 1
        asyncio.get_running_loop().call_soon(self._begun)

    def _begun(self) -> None:
        self._left -= 1


@dataclass(slots=True)
class Session:
    """`counts`: where calls are counted, as those over gRPC. `host`: the client's address. `client_id`: as the newest
    request said it."""

    calls: CallDispatcher
    counts: CallCounts
    host: str
    caller: Caller = ANONYMOUS
    client_id: str = ""
    is_encrypted: bool = False
    """Whether the client may send a password as it is."""
    speaks_sasl: bool = False
    """Messages of the SASL exchange come without a header of Kafka's."""
    authorization: str = field(default="", repr=False)
    """By which the caller is known; empty: by the connection."""
    mechanism: str = ""
    """That of the SASL exchange under way; empty: there is none."""
    login: Finish | None = field(default=None, repr=False)
    """Takes the client's next message in it."""
    beginnings: Beginnings = field(default_factory=Beginnings, repr=False)
    """Of appends."""

    async def call(self, method: str, request: Any, within_ms: int = CALL_MS, *, patient: bool = True) -> Any:
        """The response of the method ``Service.Method`` of ``raftmq.v1``. Raises RaftmqError. `patient` False: do not
        wait here for what may pass, such as an election.

        A client that is beyond its quota waits.
        """
        payer = self._quota_client() if self.calls.quotas.active else ""
        context = CallContext.starting(max(within_ms, 1), self.caller, wait_for_leader=patient)
        return await self.calls.call_for_client(self.counts, full_name(method), request, context, payer)

    def expect_allowed(self, method: str, request: Any) -> None:
        """Raise the RaftmqError by which a call would be refused to this caller; for what is answered without one."""
        self.calls.check(full_name(method), request, self.caller)

    def sees(self, topic: str) -> bool:
        """Whether the client may see the topic, if there is one of this name."""
        return self.calls.sees(self.caller)(Resource.TOPIC, topic)

    def _quota_client(self) -> str:
        """Whose quota a call uses: the user's, else that of the client id, else that of the address."""
        if self.caller.name:
            return self.caller.name
        return self.client_id if is_client_id(self.client_id) else client_at(self.host)
