"""Authenticates a request by the access key that signed it, or else by the client certificate of its connection.

With ACLs, a signature must be valid. Without ACLs, SDKs still sign with an arbitrary key. Only this cluster's own keys
are checked then, so that programs can be given their keys before the cluster is secured.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable
from contextlib import suppress

from aiohttp import web

from raftmq.common.auth.access_keys import UnknownKey, is_key_id
from raftmq.common.auth.principals import Caller
from raftmq.common.frozen_dataclass import frozen
from raftmq.errors import NotReady, Unauthenticated
from raftmq.protocols.sqs.errors import SqsError
from raftmq.protocols.sqs.http_server import SqsConnection
from raftmq.protocols.sqs.shared_state import SqsContext
from raftmq.protocols.sqs.signatures import (
    RequestHead,
    SigningKeys,
    UnverifiedSignature,
    parse_signature,
    signature_mismatch_error,
    string_to_sign,
)

CATCH_UP_MS = 500


@frozen
class SignedRequest:
    """A request that is signed with a known access key, and whose signature is not verified yet."""

    head: RequestHead
    claim: UnverifiedSignature


class RequestAuthenticator:
    """Authenticates requests in two steps: by their headers before the body is read, and by their signature
    afterwards."""

    def __init__(self, context: SqsContext) -> None:
        self._node = context.node
        self._cluster = context.cluster
        self._signing_keys = SigningKeys()
        self._catch_up_lock = asyncio.Lock()
        self._key_ids_by_long_poll: dict[asyncio.Timeout, str] = {}
        """The long polls in progress, with the ids of their access keys."""
        self._revocation_watcher: asyncio.Task[None] | None = None

    async def check_headers(self, request: web.BaseRequest, connection: SqsConnection) -> SignedRequest | None:
        """Check a request's credentials before its body is read. Raise SqsError or RaftmqError if they are missing or
        malformed, or the access key is unknown.

        Return None if the connection identifies the client.
        """
        signed = None
        if self._node.authorizer is not None:
            if (signed := _parse_signature(request)) is not None:
                await self._require_access_key(signed.claim.key_id, connection.host)
        elif keys := self._cluster.image.users.keys:
            with suppress(SqsError):
                signed = _parse_signature(request)
            signed = signed if signed is not None and signed.claim.key_id in keys else None
        if signed is None and not self._node.is_admitted(connection.certified):
            problem = "Authentication is required. Sign the request with an access key from 'raftmq user add-key'."
            raise SqsError("MissingAuthenticationToken", problem, 403)
        return signed

    async def _require_access_key(self, key_id: str, address: str) -> None:
        cluster = self._cluster
        if is_key_id(key_id) and not (key_id in cluster.image.users.keys and cluster.was_current()):
            # The key may be new. The lock keeps unauthenticated clients from flooding the controller.
            with suppress(TimeoutError):
                async with asyncio.timeout(2 * CATCH_UP_MS / 1000), self._catch_up_lock:
                    await cluster.catch_up(CATCH_UP_MS)
            if not cluster.was_current():  # the key may have been revoked without this node knowing
                raise NotReady("this node has not yet received the current access keys from the controller")
        if key_id not in cluster.image.users.keys:
            self._node.authenticator.note_failure("", address)
            raise _unknown_access_key_error()

    async def caller(self, signed: SignedRequest | None, connection: SqsConnection, body: bytes) -> Caller:
        """Verify the signature, and return the principal. This can raise SqsError or RaftmqError."""
        if signed is None:
            return connection.certified

        def is_signed_by(secret: str) -> bool:
            return self._signing_keys.is_signature_valid(
                secret, signed.claim, string_to_sign(signed.head, signed.claim, body)
            )

        try:
            return await self._node.authenticator.authenticate_access_key(
                signed.claim.key_id, connection.host, is_signed_by
            )
        except UnknownKey:
            raise _unknown_access_key_error() from None
        except Unauthenticated:
            raise signature_mismatch_error(
                "The secret access key is wrong, or the request was modified in transit."
            ) from None

    async def run_until_revoked[T](self, signed: SignedRequest | None, operation: Awaitable[T]) -> T:
        """Await `operation`. If the request's access key is revoked meanwhile, cancel it and raise SqsError."""
        if signed is None:
            return await operation
        try:
            async with asyncio.timeout(None) as waiting:
                self._key_ids_by_long_poll[waiting] = signed.claim.key_id
                self._revocation_watcher = self._revocation_watcher or asyncio.create_task(
                    self._cancel_revoked_polls(), name="sqs-keys"
                )
                try:
                    return await operation
                finally:
                    del self._key_ids_by_long_poll[waiting]
                    if not self._key_ids_by_long_poll:
                        self._revocation_watcher.cancel()
                        self._revocation_watcher = None
        except TimeoutError:
            if not waiting.expired():
                raise
            raise _unknown_access_key_error() from None

    async def _cancel_revoked_polls(self) -> None:
        seen = None
        while True:
            if (keys := self._cluster.image.users.keys) is not seen:
                seen = keys
                for waiting, key_id in self._key_ids_by_long_poll.items():
                    if key_id not in keys and not waiting.expired():
                        waiting.reschedule(0)
            await self._cluster.change()


def _parse_signature(request: web.BaseRequest) -> SignedRequest | None:
    """Parse the request's signature, if it has one. Raise SqsError if it is malformed."""
    headers: dict[str, list[str]] = {}
    for name, value in request.headers.items():
        headers.setdefault(name.lower(), []).append(value)
    head = RequestHead(request.method, *raw_path_and_query(request), headers)
    claim = parse_signature(head, time.time())
    return None if claim is None else SignedRequest(head, claim)


def raw_path_and_query(request: web.BaseRequest) -> tuple[bytes, bytes]:
    """Return the raw path and query of a request."""
    path, _, query = request.raw_path.encode(errors="surrogateescape").partition(b"?")
    return path, query


def _unknown_access_key_error() -> SqsError:
    return SqsError("InvalidClientTokenId", "The access key id does not exist. It may have been revoked.", 403)
