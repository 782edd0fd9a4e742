"""From the bytes of a request to those of its answer: header, login, handler.

Before a client is known it is answered what it needs to sign in, and nothing else; see
``raftmq.node.broker.security.admission``.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Awaitable, Callable, Mapping
from types import SimpleNamespace
from typing import Any

from raftmq.errors import Unauthenticated
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.protocols.kafka.api import Api, ApiKey
from raftmq.protocols.kafka.encoding import Malformed, skip_tags
from raftmq.protocols.kafka.errors import ErrorCode
from raftmq.protocols.kafka.messages import APIS
from raftmq.protocols.kafka.session import Session

LONG_BYTES = 64 * 1024
"""Longer requests are read in a thread, but for those with records: of these only a few numbers are read, and their
order counts."""
OUT_OF_RANGE = "Value out of range"
"""What protobuf says of a partition or an offset below 0, which no client of Kafka's sends."""
SIGNING_IN = (ApiKey.SASL_HANDSHAKE, ApiKey.SASL_AUTHENTICATE)
_HEADER = struct.Struct(">hhih")
_FRAME = struct.Struct(">ii")
_SIZE = struct.Struct(">i")


def _feature(low: int, high: int) -> bytes:
    """An array of one feature with two of its versions."""
    name = b"transaction.version"
    return bytes([2, len(name) + 1]) + name + struct.pack(">hhx", low, high)


_TAGGED = (_feature(1, 2), bytes(8), _feature(2, 2))
"""The tagged fields of ApiVersions: what nodes understand, since when, and what is in use: see ``transactions``."""
_FEATURES = bytes([len(_TAGGED)]) + b"".join(bytes([tag, len(data)]) + data for tag, data in enumerate(_TAGGED))

Handler = Callable[[SimpleNamespace, int, Session], Awaitable[Mapping[str, Any] | None]]
"""(request, its version, session) -> the fields of the response; None: there is none."""


class Answering:
    """`handlers`: by the key of what they answer; other requests are malformed. `check`: raises Unauthenticated where
    the login of a connection is over."""

    def __init__(
        self,
        calls: CallDispatcher,
        handlers: Mapping[ApiKey, Handler],
        check: Callable[[Session], Awaitable[None]],
    ) -> None:
        self._calls = calls
        self._handlers = handlers
        self._check = check

    async def answer(self, frame: bytes, session: Session) -> bytes | None:
        """The answer to a request, with its length before it; None: none is wanted. Raises Malformed and
        Unauthenticated, after which the connection ends."""
        if session.speaks_sasl and session.mechanism:
            return await self._answer_sasl(frame, session)
        try:
            key, version, correlation, size = _HEADER.unpack_from(frame)
            at = _HEADER.size + max(size, 0)
            api = APIS.get(key)
            if api is None or (not api.offers(version) and key != ApiKey.API_VERSIONS) or at > len(frame):
                raise Malformed(f"request {key} of version {version} is not offered")
            if not api.offers(version):
                # Clients begin with the newest version that they know, and go on with one that this answer offers.
                return _framed(api, 0, correlation, _api_versions(ErrorCode.UNSUPPORTED_VERSION))
            if key not in SIGNING_IN and key != ApiKey.API_VERSIONS:
                await self._check(session)
                if not self._calls.admits(session.caller):
                    raise Unauthenticated(f"the client asks for {api.key.name} before it has signed in")
            request = await self._read(api, version, frame, at)
        except (struct.error, IndexError) as error:
            raise Malformed(f"the request ends too early: {error}") from None
        # Only now: what somebody sends who speaks something else may be a password, and this gets into the log.
        session.client_id = frame[_HEADER.size : at].decode("utf-8", "replace")
        if key == ApiKey.API_VERSIONS:
            return _framed(api, version, correlation, _api_versions(ErrorCode.NONE))
        try:
            response = await self._handlers[api.key](request, version, session)
        except ValueError as error:
            if OUT_OF_RANGE not in str(error):
                raise
            raise Malformed(f"a number in the request is none that it can be: {error}") from None
        return None if response is None else _framed(api, version, correlation, response)

    async def _read(self, api: Api, version: int, frame: bytes, at: int) -> SimpleNamespace:
        if api.is_flexible(version):
            at = skip_tags(frame, at)
        if len(frame) <= LONG_BYTES or api.key is ApiKey.PRODUCE:
            return api.read(version, frame, at)
        return await asyncio.to_thread(api.read, version, frame, at)

    async def _answer_sasl(self, message: bytes, session: Session) -> bytes:
        """After a handshake of version 0, clients send the messages of SASL as they are."""
        request = SimpleNamespace(auth_bytes=message)
        answer = await self._handlers[ApiKey.SASL_AUTHENTICATE](request, 0, session)
        assert answer is not None, "each message of a login has an answer"
        if answer.get("error_code"):
            raise Unauthenticated(answer["error_message"])  # there is no other way to tell
        data: bytes = answer["auth_bytes"]
        return _SIZE.pack(len(data)) + data


def _api_versions(code: ErrorCode) -> Mapping[str, Any]:
    offered = [{"api_key": key, "min_version": api.first, "max_version": api.last} for key, api in APIS.items()]
    return {"error_code": code, "api_keys": offered}


def _framed(api: Api, version: int, correlation: int, response: Mapping[str, Any]) -> bytes:
    out: list[bytes] = [b""]
    if api.is_flexible(version) and api.key is not ApiKey.API_VERSIONS:  # its client does not know yet what is spoken
        out.append(b"\0")
    api.response_writer(version)(response, out)
    if api.is_flexible(version) and api.key is ApiKey.API_VERSIONS:
        out[-1] = _FEATURES  # in place of the number of tagged fields, which is 0
    out[0] = _FRAME.pack(sum(map(len, out)) + 4, correlation)
    return b"".join(out)
