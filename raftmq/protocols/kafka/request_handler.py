"""Turns the bytes of a request into those of its response: header, authentication check, handler and encoding.

An unauthenticated client gets only ApiVersions and the SASL exchange; see
``raftmq.node.broker.security.authentication_policy``.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Awaitable, Callable, Mapping
from types import SimpleNamespace
from typing import Any

from raftmq.common import rpc_methods
from raftmq.common.rpc import AnyMethod
from raftmq.errors import Unauthenticated
from raftmq.node.scheduling.scheduler import OVERLOADED_S, collect_wait_s
from raftmq.protocols.kafka.fetch.repeated_fetch import KEPT_BYTES, LastFetchCache
from raftmq.protocols.kafka.session import KafkaSession
from raftmq.protocols.kafka.wire.api_keys import Api, ApiKey
from raftmq.protocols.kafka.wire.encoding import Malformed, skip_tags
from raftmq.protocols.kafka.wire.errors import CloseConnection, ErrorCode
from raftmq.protocols.kafka.wire.message_schemas import APIS
from raftmq.protocols.kafka.wire.oversized_produce import OversizedProduce

LONG_BYTES = 64 * 1024
"""Longer requests are decoded in a thread. Produce is not, because it needs little decoding and its order matters."""
PIECE_BYTES = 2 * 1024
"""A long response whose pieces have at least this average size is written without joining them."""
OUT_OF_RANGE = "Value out of range"
"""Protobuf's error text for a negative partition or offset, which no Kafka client sends."""
SIGNING_IN = (ApiKey.SASL_HANDSHAKE, ApiKey.SASL_AUTHENTICATE)
_BEFORE_LOGIN = frozenset({*SIGNING_IN, ApiKey.API_VERSIONS})
THROTTLE_MS = 500
"""How long a client is asked to pause after its request has had to wait long for its turns."""
THROTTLE_MAX_S = 10.0
"""The longest pause that a client is asked for. Its other requests on the connection wait too."""
_THROTTLED: dict[int, AnyMethod] = {
    ApiKey.PRODUCE: rpc_methods.PRODUCE,
    ApiKey.FETCH: rpc_methods.FETCH,
    ApiKey.SHARE_FETCH: rpc_methods.RECEIVE,
}
_FETCH = ApiKey.FETCH
_HEADER = struct.Struct(">hhih")
_FRAME = struct.Struct(">ii")
_SIZE = struct.Struct(">i")


def _encode_features(low: int, high: int) -> bytes:
    """Encode a feature list for the ApiVersions response, whose only entry is ``transaction.version`` with the levels
    `low` and `high`.
    """
    name = b"transaction.version"
    return bytes([2, len(name) + 1]) + name + struct.pack(">hhx", low, high)


_TAGGED = (_encode_features(1, 2), bytes(8), _encode_features(2, 2))
"""The tagged fields of ApiVersions: the supported features, their epoch and the finalized ones. See ``transactions``.
"""
_FEATURES = bytes([len(_TAGGED)]) + b"".join(bytes([tag, len(data)]) + data for tag, data in enumerate(_TAGGED))

Encoded = bytes | list[bytes]
"""The bytes of a response, whole or in pieces."""
Handler = Callable[[Any, int, KafkaSession], Awaitable[Mapping[str, Any] | None]]
"""A function from (request, version, session) to the fields of the response, or to None if there is no response."""


class RequestHandler:
    """Dispatches requests to `handlers`. `check` raises Unauthenticated if a connection's login has expired."""

    def __init__(
        self,
        handlers: Mapping[ApiKey, Handler],
        check: Callable[[KafkaSession], Awaitable[None]],
    ) -> None:
        self._handlers = handlers
        self._check_authentication = check

    async def handle(self, frame: bytes, session: KafkaSession) -> Encoded | None:
        """Return the length-prefixed response, or None if the request wants none.

        Malformed, Unauthenticated and CloseConnection, which this can raise, close the connection.
        """
        if session.speaks_sasl and session.mechanism:
            return await self._handle_raw_sasl(frame, session)
        try:
            key, version, correlation, size = _HEADER.unpack_from(frame)
            at = _HEADER.size + max(size, 0)
            api = APIS.get(key)
            if api is None or not api.supports_version(version) or at > len(frame):
                if api is None or key != ApiKey.API_VERSIONS or at > len(frame):
                    raise Malformed(f"version {version} of API key {key} is not supported")
                # Clients try their newest version first, and then one that this response offers.
                return _frame_response(api, 0, correlation, _api_versions_response(ErrorCode.UNSUPPORTED_VERSION))
            if key not in _BEFORE_LOGIN:
                async with session.checking:
                    await self._check_authentication(session)
                if not session.is_admitted:
                    raise Unauthenticated(f"the client sent {api.key.name} before authenticating")
            body_at = skip_tags(frame, at) if api.is_flexible(version) else at
            repeated = session.repeated_fetch if key == _FETCH and len(frame) - body_at <= KEPT_BYTES else None
            if repeated is not None:
                request = repeated.read(version, frame[body_at:])
            elif len(frame) <= LONG_BYTES or api.key is ApiKey.PRODUCE:
                request = api.read(version, frame, body_at)
            else:
                request = await asyncio.to_thread(api.read, version, frame, body_at)
        except (struct.error, IndexError) as error:
            raise Malformed(f"the request is truncated: {error}") from None
        # The client id is logged. Set it only now, because the bytes of another protocol could be a password.
        session.client_id = frame[_HEADER.size : at].decode("utf-8", "replace")
        if session.flow is not None:
            session.flow.set_user(session.quota_principal)
        if key == ApiKey.API_VERSIONS:
            return _frame_response(api, version, correlation, _api_versions_response(ErrorCode.NONE))
        try:
            response = await self._handlers[api.key](request, version, session)
        except ValueError as error:
            if OUT_OF_RANGE not in str(error):
                raise
            raise Malformed(f"a number in the request is out of range: {error}") from None
        if response is None:
            return None
        if collect_wait_s() >= OVERLOADED_S and key in _THROTTLED:
            response = {**response, "throttle_time_ms": THROTTLE_MS}
        elif session.is_subject_to_quota and key in _THROTTLED:
            wait_s = session.node.quotas.wait_s(session.quota_principal, _THROTTLED[key])
            response = {**response, "throttle_time_ms": int(1000 * min(wait_s, THROTTLE_MAX_S))}
        return _frame_response(api, version, correlation, response, repeated)

    async def _handle_raw_sasl(self, message: bytes, session: KafkaSession) -> bytes:
        """Handle a raw SASL message, as clients send them after a handshake of version 0."""
        request = SimpleNamespace(auth_bytes=message)
        response = await self._handlers[ApiKey.SASL_AUTHENTICATE](request, 0, session)
        assert response is not None, "each message of a login has an answer"
        if response.get("error_code"):
            raise Unauthenticated(response["error_message"])  # raw SASL has no error response
        data: bytes = response["auth_bytes"]
        return _SIZE.pack(len(data)) + data


async def reject_oversized_produce(request: OversizedProduce, reason: str) -> Encoded:
    """Return the response that fails every partition. Raises CloseConnection if the client wants no response."""
    if not request.acks:
        raise CloseConnection(reason)
    error = {"error_code": ErrorCode.MESSAGE_TOO_LARGE, "error_message": reason}
    topics = [
        {"name": name, "partition_responses": [{"index": index, **error} for index in indexes]}
        for name, indexes in request.partitions
    ]
    return _frame_response(APIS[ApiKey.PRODUCE], request.version, request.correlation, {"responses": topics})


def _api_versions_response(code: ErrorCode) -> Mapping[str, Any]:
    offered = [{"api_key": key, "min_version": api.first, "max_version": api.last} for key, api in APIS.items()]
    return {"error_code": code, "api_keys": offered}


def _frame_response(
    api: Api, version: int, correlation: int, response: Mapping[str, Any], repeated: LastFetchCache | None = None
) -> Encoded:
    is_flexible = api.is_flexible(version)
    has_features = api.key is ApiKey.API_VERSIONS
    out = [b"", b"\0"] if is_flexible and not has_features else [b""]  # the header of ApiVersions is never flexible
    if repeated is None:
        api.response_writer(version)(response, out)
    else:
        repeated.write(version, response, out)
    if is_flexible and has_features:
        out[-1] = _FEATURES  # in place of the number of tagged fields, which is 0
    size = sum(map(len, out))
    out[0] = _FRAME.pack(size + 4, correlation)
    return out if size > LONG_BYTES and size > len(out) * PIECE_BYTES else b"".join(out)
