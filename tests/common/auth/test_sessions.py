from __future__ import annotations

import pytest

from raftmq.common.auth.sessions import PREFIX, Session, SessionKind, SessionSigner

SESSION = Session(SessionKind.PASSWORD, "müller@example", 7, 2_000_000_000)


def test_session_token_is_valid_only_in_its_own_cluster() -> None:
    token = SessionSigner(b"secret", "cluster").sign(SESSION)
    assert SessionSigner(b"secret", "cluster").read(token) == SESSION
    assert SessionSigner(b"secret", "its restored copy").read(token) is None
    assert SessionSigner(b"another", "cluster").read(token) is None


def test_tampered_session_token_is_rejected() -> None:
    signer = SessionSigner(b"secret", "cluster")
    token = signer.sign(SESSION)
    for at in range(len(PREFIX), len(token) - 1):  # the last character has bits that say nothing
        changed = token[:at] + ("A" if token[at] != "A" else "B") + token[at + 1 :]
        assert signer.read(changed) is None


@pytest.mark.parametrize("token", ["", PREFIX, "rmq1.ü", "rmq1.a", "rmq1.====", PREFIX + "A" * 100])
def test_malformed_session_token_is_rejected(token: str) -> None:
    assert SessionSigner(b"secret", "cluster").read(token) is None
