"""Rate-limits password guessing without locking out the users whose passwords are being guessed.

Only failures count, and only when a password is checked, so any number of clients may log in at once with the right
one. A failure draws on two allowances, one for the address and one for the user name:

    address  10 at once, then one each 5 s     one machine that guesses stops here, and disturbs no other address
    user     50 at once, then two each second  many machines that guess the password of one user stop here

A user who has logged in from an address before has a separate allowance there, so other people's guesses cannot lock
that user out. Names that do not exist are treated like any other. Each node counts on its own. This module does no I/O.
"""

from __future__ import annotations

import ipaddress
import math
from collections import OrderedDict
from collections.abc import Callable, Hashable
from functools import lru_cache

from raftmq.errors import Overloaded

KEPT = 10_000
"""The number of addresses, users and pairs of both that are tracked. The least recently used are evicted."""


class _FailureRateLimiter:
    """A leaky-bucket rate limiter for failed logins, with one bucket per key, such as a user or an address."""

    def __init__(self, at_once: int, per_s: float) -> None:
        self._burst = at_once
        self._refill_per_s = per_s
        self._failures_by_key: OrderedDict[Hashable, tuple[float, float]] = OrderedDict()
        """The failures that still count against each allowance, and when they were last updated."""

    def wait_s(self, key: Hashable, now: float) -> float:
        """Return the seconds until the rate limit allows another failed login for `key`, or 0 if it allows one now."""
        return max(0.0, (self._unrefilled_count(key, now) - self._burst + 1) / self._refill_per_s)

    def spend(self, key: Hashable, now: float) -> None:
        self._failures_by_key[key] = self._unrefilled_count(key, now) + 1, now
        self._failures_by_key.move_to_end(key)
        if len(self._failures_by_key) > KEPT:
            self._failures_by_key.popitem(last=False)

    def _unrefilled_count(self, key: Hashable, now: float) -> float:
        spent, at = self._failures_by_key.get(key, (0.0, now))
        return max(0.0, spent - (now - at) * self._refill_per_s)


class LoginThrottle:
    """Limits failed logins by address and by user. `now` returns monotonic seconds."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._address_limiter = _FailureRateLimiter(10, 0.2)
        self._user_limiter = _FailureRateLimiter(50, 2.0)
        self._known_login_limiter = _FailureRateLimiter(10, 0.2)
        self._known_user_networks: OrderedDict[tuple[str, str], None] = OrderedDict()
        """The pairs of a user and a network from which that user has logged in."""

    def check(self, user: str, address: str) -> None:
        """Raise Overloaded, with the time to wait, if the login is throttled.

        Call this just before checking a password.
        """
        now = self._now()
        network = network_of(address)
        if (user, network) in self._known_user_networks:
            wait_s = self._known_login_limiter.wait_s((user, network), now)
        else:
            wait_s = max(self._address_limiter.wait_s(network, now), self._user_limiter.wait_s(user, now))
        if wait_s > 0:
            raise Overloaded(
                f"too many failed logins: try again in {math.ceil(wait_s)} s",
                retry_after_ms=int(wait_s * 1000) + 1,
            )

    def failed(self, user: str, address: str) -> None:
        """Record a login with a wrong password or an unknown user."""
        now = self._now()
        network = network_of(address)
        if (user, network) in self._known_user_networks:
            self._known_login_limiter.spend((user, network), now)
        else:
            self._address_limiter.spend(network, now)
            self._user_limiter.spend(user, now)

    def note_success(self, user: str, address: str) -> None:
        login = user, network_of(address)
        self._known_user_networks[login] = None
        self._known_user_networks.move_to_end(login)
        if len(self._known_user_networks) > KEPT:
            self._known_user_networks.popitem(last=False)


@lru_cache(KEPT)
def network_of(address: str) -> str:
    """Return the unit that logins are throttled by: an IPv4 address, or the /64 prefix of an IPv6 address.

    An IPv6 host can use any address in its prefix. Text that is not an IP address is returned unchanged.
    """
    try:
        parsed = ipaddress.ip_address(address)
    except ValueError:
        return address
    if isinstance(parsed, ipaddress.IPv4Address):
        return str(parsed)
    if parsed.ipv4_mapped is not None:
        return str(parsed.ipv4_mapped)
    return str(ipaddress.ip_network((int(parsed) >> 64 << 64, 64)))
