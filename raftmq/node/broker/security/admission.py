"""Who is let in at all: the one rule for all ports of a node, whatever they speak.

    open cluster         anybody who reaches a port
    ``tls:``             whoever shows a certificate of the cluster's authority, unless clients need none
    ``permissions:``     users, by a certificate, a password or a token

Ports find out who is calling, and no more: every call passes ``CallDispatcher``, which asks here. A port that finds
nobody has its calls refused, so a new one is closed on the day it is made. What costs something before there is a call,
such as reading a large request, a port does for those alone whom ``CallDispatcher.admits``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from raftmq.common.auth.callers import Caller, CallerKind
from raftmq.common.auth.rules import Operation, Resource
from raftmq.errors import Unauthenticated
from raftmq.node.broker.security.acl_dry_run import AclDryRun
from raftmq.node.broker.security.authorizer import ANYBODY, NEEDS, Authorizer, full_name

Check = Callable[[str, Any, Caller], None]
"""(method, request, caller); raises the RaftmqError by which the call is refused."""

UNAUTHENTICATED_METHODS = frozenset(full_name(name) for name, needs in NEEDS.items() if needs is ANYBODY)
"""Methods by which somebody becomes known."""
_STREAMS = {
    full_name("Broker.ProduceStream"): (Resource.TOPIC, Operation.WRITE),
    full_name("Broker.Subscribe"): (Resource.TOPIC, Operation.READ),
    full_name("Queue.Work"): (Resource.GROUP, Operation.READ),
}
"""What each message of a stream needs at least."""


class Admission:
    def __init__(
        self, authorizer: Authorizer | None = None, *, is_closed: bool = False, acl_dry_run: AclDryRun | None = None
    ) -> None:
        """`authorizer`: None: whoever is let in may do everything. `is_closed`: then those are let in who show a
        certificate; else everybody is. `acl_dry_run`: notes what an authorizer would refuse."""
        self.authorizer = authorizer
        self._is_closed = is_closed
        self._acl_dry_run = acl_dry_run
        self.check: Check | None = self._check if is_closed or acl_dry_run is not None else None
        """None: everybody may do everything."""
        if authorizer is not None:
            self.check = authorizer.check

    def admits(self, caller: Caller) -> bool:
        """Whether `caller` may do anything but sign in."""
        if self.authorizer is not None:
            return caller.kind in (CallerKind.USER, CallerKind.NODE)
        return not self._is_closed or caller.kind is not CallerKind.ANONYMOUS

    def trusts(self, stream: str, caller: Caller) -> bool:
        """Whether `caller` could do anything by a `stream`, whatever it names: those who could not get no room in a
        node's memory by it."""
        if stream in UNAUTHENTICATED_METHODS:
            return False
        use = _STREAMS.get(stream)
        return self.authorizer is None or use is None or self.authorizer.permissions.may_with_any(caller, *use)

    def _check(self, method: str, request: Any, caller: Caller) -> None:
        if not self.admits(caller) and method not in UNAUTHENTICATED_METHODS:
            raise Unauthenticated("this cluster is for those who show a certificate that it accepts")
        if self._acl_dry_run is not None:
            self._acl_dry_run.look(method, request, caller)
