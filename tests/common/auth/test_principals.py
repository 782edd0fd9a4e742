"""Valid and invalid user names of callers."""

from __future__ import annotations

import pytest

from raftmq.common.auth.principals import ANONYMOUS, USER_BYTES_MAX, Caller, CallerKind


@pytest.mark.parametrize("name", ["billing", "a b", "ops@example.org", "Zoë", "node", "a" * USER_BYTES_MAX])
def test_principal_built_from_a_valid_user_name_is_a_user_with_that_name(name: str) -> None:
    caller = Caller.user(name)
    assert (caller.kind, caller.name, str(caller)) == (CallerKind.USER, name, name)


@pytest.mark.parametrize("name", ["", "*", " a", "a\n", "a\x00b", "a" * (USER_BYTES_MAX + 1)])
def test_principal_built_from_an_invalid_user_name_is_anonymous(name: str) -> None:
    assert Caller.user(name) is ANONYMOUS
