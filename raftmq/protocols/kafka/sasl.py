"""SASL authentication for Kafka clients, with PLAIN, SCRAM or OAUTHBEARER. A TLS client certificate works instead.

Users and passwords are those of the cluster. A login lasts as long as a gRPC session. It ends early if the user is
deleted or gets a new password, and the connection is then closed. A login with a JSON Web Token lasts until the token
expires.

Clients treat an authentication error as fatal. So if the node cannot decide now, it closes the connection instead, and
they try again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftmq.common.auth.authentication import Authenticator, LoginResult
from raftmq.common.auth.scram import MECHANISMS
from raftmq.errors import RaftmqError
from raftmq.node.client_context import NodeAccess
from raftmq.protocols.kafka.session import KafkaSession, Response
from raftmq.protocols.kafka.wire.errors import CloseConnection, ErrorCode
from raftmq.protocols.sasl import OAUTHBEARER, PLAIN, parse_oauthbearer, parse_plain

if TYPE_CHECKING:
    from raftmq.protocols.kafka.wire import request_types


CATCH_UP_MS = 500
WAIT_MS = 10_000


class SaslHandlers:
    """Handles SaslHandshake and SaslAuthenticate."""

    def __init__(self, node: NodeAccess, authenticator: Authenticator) -> None:
        self._node = node
        self._authenticator = authenticator

    async def sasl_handshake(
        self, request: request_types.SaslHandshake, version: int, session: KafkaSession
    ) -> Response:
        mechanisms = [*MECHANISMS, PLAIN] if session.accepts_passwords else [*MECHANISMS]
        if session.accepts_passwords and self._authenticator.has_token_issuers:  # A token is as secret as a password.
            mechanisms.append(OAUTHBEARER)
        is_known = request.mechanism in mechanisms
        session.mechanism = request.mechanism if is_known else ""
        session.login = None
        session.speaks_sasl = version == 0
        code = ErrorCode.NONE if is_known else ErrorCode.UNSUPPORTED_SASL_MECHANISM
        return {"error_code": code, "mechanisms": mechanisms}

    async def sasl_authenticate(
        self, request: request_types.SaslAuthenticate, _version: int, session: KafkaSession
    ) -> Response:
        """Process the client's next message in the exchange that the handshake has begun."""
        try:
            if not session.mechanism:
                return _error_response(
                    "SaslHandshake must be sent before SaslAuthenticate", ErrorCode.ILLEGAL_SASL_STATE
                )
            if session.mechanism == PLAIN:
                response, login = b"", await self._authenticate_password(request.auth_bytes, session)
            elif session.mechanism == OAUTHBEARER:
                token, name = parse_oauthbearer(request.auth_bytes)
                response, login = b"", await self._authenticator.sign_in_by_token(token, name, session.host)
            elif session.login is None:
                await self._wait_for_user_metadata(session)
                challenge, session.login = self._authenticator.begin(
                    session.mechanism, request.auth_bytes, session.host
                )
                return {"auth_bytes": challenge}
            else:
                response, login = await session.login(request.auth_bytes)
        except RaftmqError as error:
            session.mechanism = ""
            session.login = None
            if error.retriable:
                raise CloseConnection(f"the login cannot be checked now: {error.message}") from None
            return _error_response(error.message)
        session.mechanism = ""
        session.login = None
        session.caller, session.authorization = login.caller, f"Bearer {login.token}"
        return {"auth_bytes": response, "session_lifetime_ms": self._authenticator.remaining_ms(login)}

    async def _wait_for_user_metadata(self, session: KafkaSession) -> None:
        """Wait for the current users, so that one who was just added through another node can log in here at once.

        Raises NotReady if this node has just started and has not received them.
        """
        await self._node.wait_until_replayed(WAIT_MS)
        await self._node.cluster.catch_up(CATCH_UP_MS)

    async def _authenticate_password(self, message: bytes, session: KafkaSession) -> LoginResult:
        credential = b":".join(parse_plain(message))
        await self._wait_for_user_metadata(session)
        return await self._authenticator.sign_in_by_password(
            credential, session.host, is_encrypted=session.accepts_passwords
        )

    async def check(self, session: KafkaSession) -> None:
        """Raise Unauthenticated if the connection's login has expired or was revoked."""
        if session.authorization:
            session.caller = await self._authenticator.identify(
                session.authorization, session.host, is_encrypted=session.accepts_passwords
            )


def _error_response(message: str, code: ErrorCode = ErrorCode.SASL_AUTHENTICATION_FAILED) -> Response:
    return {"error_code": code, "error_message": message}
