"""How Kafka's clients sign in: SASL with PLAIN or SCRAM, or the certificate of their TLS connection.

Users and passwords are those of the cluster. A login lasts as long as a session over gRPC: it ends early when its user
is deleted or gets another password, and then the connection does, too.
"""

from __future__ import annotations

from types import SimpleNamespace

from raftmq.common.auth.authentication import Authenticator, SignedIn
from raftmq.common.auth.scram import MECHANISMS
from raftmq.errors import RaftmqError, Unauthenticated
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.view import MetadataView
from raftmq.protocols.kafka.errors import ErrorCode
from raftmq.protocols.kafka.session import Answer, Session

PLAIN = "PLAIN"
CATCH_UP_MS = 500
WAIT_MS = 10_000


class LoginHandlers:
    """`authenticator`: knows the users."""

    def __init__(self, view: MetadataView, authenticator: Authenticator) -> None:
        self._view = view
        self._authenticator = authenticator

    async def sasl_handshake(self, request: SimpleNamespace, version: int, session: Session) -> Answer:
        mechanisms = [*MECHANISMS, PLAIN] if session.is_encrypted else [*MECHANISMS]
        is_known = request.mechanism in mechanisms
        session.mechanism, session.login = request.mechanism if is_known else "", None
        session.speaks_sasl = version == 0
        code = ErrorCode.NONE if is_known else ErrorCode.UNSUPPORTED_SASL_MECHANISM
        return {"error_code": code, "mechanisms": mechanisms}

    async def sasl_authenticate(self, request: SimpleNamespace, _version: int, session: Session) -> Answer:
        """A message of the client in the exchange that the handshake has begun, and the answer to it."""
        try:
            if not session.mechanism:
                return _refused("the handshake comes first", ErrorCode.ILLEGAL_SASL_STATE)
            if session.mechanism == PLAIN:
                answer, signed_in = b"", await self._by_password(request.auth_bytes, session)
            elif session.login is None:
                await self._view.until_replayed(CallContext.starting(WAIT_MS, session.caller))
                # A user who was added a moment ago, through another node, can sign in here at once.
                await self._view.controller.catch_up(CATCH_UP_MS)
                challenge, session.login = self._authenticator.begin(
                    session.mechanism, request.auth_bytes, session.host
                )
                return {"auth_bytes": challenge}
            else:
                answer, signed_in = session.login(request.auth_bytes)
        except RaftmqError as error:
            session.mechanism, session.login = "", None
            return _refused(error.message)
        session.mechanism, session.login = "", None
        session.caller, session.authorization = signed_in.caller, f"Bearer {signed_in.token}"
        return {"auth_bytes": answer, "session_lifetime_ms": self._authenticator.remaining_ms(signed_in)}

    async def _by_password(self, message: bytes, session: Session) -> SignedIn:
        parts = message.split(b"\0")
        if len(parts) != 3 or parts[0] not in (b"", parts[1]):
            raise Unauthenticated("PLAIN sends a name and a password, each behind a zero byte")
        credential = parts[1] + b":" + parts[2]
        return await self._authenticator.sign_in_by_password(
            credential, session.host, is_encrypted=session.is_encrypted
        )

    async def check(self, session: Session) -> None:
        """Raise Unauthenticated where the login of a connection is over."""
        if session.authorization:
            session.caller = await self._authenticator.identify(
                session.authorization, session.host, is_encrypted=session.is_encrypted
            )


def _refused(message: str, code: ErrorCode = ErrorCode.SASL_AUTHENTICATION_FAILED) -> Answer:
    return {"error_code": code, "error_message": message}
