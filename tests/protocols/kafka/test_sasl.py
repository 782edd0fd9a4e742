"""The responses to a Kafka client's SASL login."""

from __future__ import annotations

import time
from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, MagicMock

import pytest

from raftmq.common.auth.authentication import Authenticator
from raftmq.common.auth.jwt_tokens import CLOCK_SKEW_S
from raftmq.common.auth.token_identity import Identity
from raftmq.core.metadata.users import NO_USERS
from raftmq.errors import NotReady, Unauthenticated, Unavailable
from raftmq.protocols.kafka.sasl import SaslHandlers
from raftmq.protocols.kafka.session import KafkaSession
from raftmq.protocols.kafka.wire.errors import CloseConnection, ErrorCode

NOW_S = int(time.time())
MESSAGES = {"OAUTHBEARER": b"n,,\x01auth=Bearer t\x01\x01", "PLAIN": b"\0ann\0secret", "SCRAM-SHA-256": b"n,,n=ann,r=x"}


async def log_in(mechanism: str, *, verified: object = None, replayed: object = None) -> Mapping[str, Any]:
    """Send the first message. `verified` and `replayed` are the results of checking a token and awaiting metadata."""
    tokens = AsyncMock()
    view = AsyncMock()
    tokens.verify.side_effect = [verified]
    view.wait_until_replayed.side_effect = [replayed]
    session = KafkaSession(MagicMock(), MagicMock(), "host")
    session.mechanism = mechanism
    session.accepts_passwords = True
    handlers = SaslHandlers(view, Authenticator(lambda: NO_USERS, "cluster", tokens, lambda: NOW_S))
    return await handlers.sasl_authenticate(SimpleNamespace(auth_bytes=MESSAGES[mechanism]), 2, session)


@pytest.mark.parametrize("mechanism", MESSAGES)
async def test_temporary_sasl_failure_closes_the_connection(mechanism: str) -> None:
    with pytest.raises(CloseConnection):
        await log_in(mechanism, verified=Unavailable("the issuer is down"), replayed=NotReady("the node is starting"))


@pytest.mark.parametrize("mechanism", ["OAUTHBEARER", "PLAIN"])
async def test_invalid_kafka_credentials_get_sasl_authentication_failed(mechanism: str) -> None:
    response = await log_in(mechanism, verified=Unauthenticated("the token has expired"))
    assert response["error_code"] == ErrorCode.SASL_AUTHENTICATION_FAILED


@pytest.mark.parametrize(
    ("left_s", "lifetime_ms"),
    [(90, 90_000), (0, CLOCK_SKEW_S * 1000), (-10, (CLOCK_SKEW_S - 10) * 1000), (-CLOCK_SKEW_S, 1)],
)
async def test_sasl_oauthbearer_response_always_has_a_finite_session_lifetime(left_s: int, lifetime_ms: int) -> None:
    response = await log_in("OAUTHBEARER", verified=Identity("ann", NOW_S + left_s))
    assert response["session_lifetime_ms"] == lifetime_ms
