from __future__ import annotations

import pytest

from raftmq.common.auth.login_throttle import LoginThrottle, network_of
from raftmq.errors import Overloaded


class Guesses:
    def __init__(self) -> None:
        self.now = 0.0
        self.limits = LoginThrottle(lambda: self.now)

    def fail(self, user: str, address: str) -> bool:
        """Guess a password; whether it was looked at."""
        try:
            self.limits.check(user, address)
        except Overloaded:
            return False
        self.limits.failed(user, address)
        return True


def test_failed_logins_from_one_address_do_not_throttle_other_addresses() -> None:
    guesses = Guesses()
    seen = sum(guesses.fail("billing", "10.0.0.1") for _ in range(1000))
    assert seen == 10
    guesses.limits.check("billing", "10.0.0.2")
    guesses.now += 3600
    assert sum(guesses.fail("billing", "10.0.0.1") for _ in range(1000)) == 10
    guesses.now += 10
    assert sum(guesses.fail("billing", "10.0.0.1") for _ in range(1000)) == 2


def test_password_guessing_from_many_addresses_throttles_all_but_the_users_known_addresses() -> None:
    guesses = Guesses()
    guesses.limits.note_success("billing", "10.9.9.9")
    assert sum(guesses.fail("billing", f"10.0.{n // 250}.{n % 250}") for n in range(1000)) == 50
    guesses.limits.check("billing", "10.9.9.9")
    guesses.limits.check("other", "10.8.8.8")
    with pytest.raises(Overloaded, match="too many failed logins: try again in 1 s"):
        guesses.limits.check("billing", "10.8.8.8")
    guesses.now += 0.5
    guesses.limits.check("billing", "10.8.8.8")


def test_failed_logins_are_throttled_even_from_an_address_with_an_earlier_successful_login() -> None:
    guesses = Guesses()
    guesses.limits.note_success("billing", "10.0.0.1")
    assert sum(guesses.fail("billing", "10.0.0.1") for _ in range(1000)) == 10


def test_login_throttle_treats_an_ipv6_network_as_one_address() -> None:
    assert network_of("2001:db8::1") == network_of("2001:db8::ffff:1") != network_of("2001:db8:0:1::1")
    assert network_of("::ffff:10.0.0.1") == network_of("10.0.0.1") == "10.0.0.1"
    assert network_of("unix:/x") == "unix:/x"
