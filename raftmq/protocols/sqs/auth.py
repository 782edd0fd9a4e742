"""Who has sent a request: the user of the access key that has signed it, else whom its connection's certificate names.

With permissions a signature must be right. Without, all SDKs sign all the same, by any key: then only one of this
cluster's is looked at, so that programs can be given theirs before the cluster is closed.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable
from contextlib import suppress
from typing import TypeVar

from aiohttp import web

from raftmq.common.auth.callers import Caller
from raftmq.common.auth.keys import UnknownKey, is_key_id
from raftmq.common.frozen import frozen
from raftmq.errors import NotReady, Unauthenticated
from raftmq.protocols.sqs.connections import Connection
from raftmq.protocols.sqs.context import Parts
from raftmq.protocols.sqs.errors import Refusal
from raftmq.protocols.sqs.signatures import Claim, Head, SigningKeys, claim_of, mismatch, string_to_sign

T = TypeVar("T")
CATCH_UP_MS = 500


@frozen
class Signed:
    """A request that names an access key which there is."""

    head: Head
    claim: Claim


class Callers:
    def __init__(self, parts: Parts) -> None:
        self._calls = parts.calls
        self._cluster = parts.cluster
        self._keys = SigningKeys()
        self._asking = asyncio.Lock()
        self._waiting: dict[asyncio.Timeout, str] = {}
        """Requests that wait, with the ids of their keys."""
        self._watch: asyncio.Task[None] | None = None

    async def before_body(self, request: web.BaseRequest, connection: Connection) -> Signed | None:
        """None: the connection tells who calls. Raises Refusal and RaftmqError if the head shows that the request is
        not let in."""
        signed = None
        if self._calls.authorizer is not None:
            if (signed := _signed(request)) is not None:
                await self._expect_key(signed.claim.key_id, connection.host)
        elif keys := self._cluster.image.users.keys:
            with suppress(Refusal):
                signed = _signed(request)
            signed = signed if signed is not None and signed.claim.key_id in keys else None
        if signed is None and not self._calls.admits(connection.certified):
            problem = "This cluster asks who is calling: sign by an access key that 'raftmq user add-key' has made."
            raise Refusal("MissingAuthenticationToken", problem, 403)
        return signed

    async def _expect_key(self, key_id: str, address: str) -> None:
        cluster = self._cluster
        if is_key_id(key_id) and not (key_id in cluster.image.users.keys and cluster.was_current()):
            # It may have been made a moment ago. One at a time: strangers must not keep the controller busy.
            with suppress(TimeoutError):
                async with asyncio.timeout(2 * CATCH_UP_MS / 1000), self._asking:
                    await cluster.catch_up(CATCH_UP_MS)
            if not cluster.was_current():  # then it may know a key, and not yet that it was withdrawn
                raise NotReady("this node has yet to learn from the controller which access keys there are")
        if key_id not in cluster.image.users.keys:
            self._calls.authenticator.note_failure("", address)
            raise _unknown_key()

    async def caller(self, signed: Signed | None, connection: Connection, body: bytes) -> Caller:
        """Raises Refusal and RaftmqError."""
        if signed is None:
            return connection.certified

        def is_signed_by(secret: str) -> bool:
            return self._keys.has_signed(secret, signed.claim, string_to_sign(signed.head, signed.claim, body))

        try:
            return await self._calls.authenticator.by_access_key(signed.claim.key_id, connection.host, is_signed_by)
        except UnknownKey:
            raise _unknown_key() from None
        except Unauthenticated:
            raise mismatch("The secret is wrong, or the request was changed on its way.") from None

    async def while_known(self, signed: Signed | None, answer: Awaitable[T]) -> T:
        """`answer`. It is cancelled, and Refusal is raised, once the key that asked for it is withdrawn."""
        if signed is None:
            return await answer
        try:
            async with asyncio.timeout(None) as waiting:
                self._waiting[waiting] = signed.claim.key_id
                self._watch = self._watch or asyncio.create_task(self._end_withdrawn(), name="sqs-keys")
                try:
                    return await answer
                finally:
                    del self._waiting[waiting]
                    if not self._waiting:
                        self._watch.cancel()
                        self._watch = None
        except TimeoutError:
            if not waiting.expired():
                raise
            raise _unknown_key() from None

    async def _end_withdrawn(self) -> None:
        seen = None
        while True:
            if (keys := self._cluster.image.users.keys) is not seen:
                seen = keys
                for waiting, key_id in self._waiting.items():
                    if key_id not in keys and not waiting.expired():
                        waiting.reschedule(0)
            await self._cluster.change()


def _signed(request: web.BaseRequest) -> Signed | None:
    """Raises Refusal."""
    headers: dict[str, list[str]] = {}
    for name, value in request.headers.items():
        headers.setdefault(name.lower(), []).append(value)
    head = Head(request.method, *target_of(request), headers)
    claim = claim_of(head, time.time())
    return None if claim is None else Signed(head, claim)


def target_of(request: web.BaseRequest) -> tuple[bytes, bytes]:
    """Path and query, as they were sent."""
    path, _, query = request.raw_path.encode(errors="surrogateescape").partition(b"?")
    return path, query


def _unknown_key() -> Refusal:
    return Refusal("InvalidClientTokenId", "There is no access key of this id: it may have been withdrawn.", 403)
