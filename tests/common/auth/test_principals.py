"""Valid and invalid user names of callers."""

from __future__ import annotations

import pytest

from raftmq.common.auth.principals import ANONYMOUS, USER_BYTES_MAX, Caller, CallerKind


@pytest.mark.parametrize("name", ["billing", "a b", "ops@example.org", "Zoë", "node", "a" * USER_BYTES_MAX])
def test_valid_name_makes_a_user_principal(name: str) -> None:
    caller = Caller.user(name)
    assert (caller.kind, caller.name, str(caller)) == (CallerKind.USER, name, name)


@pytest.mark.parametrize("name", ["", "*", " a", "a\n", "a\x00b", "a" * (USER_BYTES_MAX + 1)])
def test_invalid_name_makes_an_anonymous_principal(name: str) -> None:
    assert Caller.user(name) is ANONYMOUS
