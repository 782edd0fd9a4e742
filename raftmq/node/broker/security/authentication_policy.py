"""The single authentication policy, which decides which callers a node serves, on every listener and protocol.

    unsecured cluster    anyone who can reach a port
    ``tls:``             clients with a certificate from the cluster's CA, unless client certificates are optional
    ``permissions:``     users, authenticated by certificate, password or token

Listeners only identify the caller. Every call passes through ``CallDispatcher``, which applies this policy. Calls from
a listener that identifies no one are rejected, so a new listener is secure by default. Before costly work that precedes
a call, such as reading a large request, a listener checks ``CallDispatcher.is_admitted``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from raftmq.common.auth.principals import Caller, CallerKind
from raftmq.common.rpc import AnyRpc
from raftmq.errors import NotReady, Unauthenticated
from raftmq.node.broker.security.acl_dry_run import AclDryRun
from raftmq.node.broker.security.authorizer import Authorizer

Check = Callable[[AnyRpc, Any, Caller], None]
"""Takes (method, request, caller) and raises a RaftmqError if the call is denied."""


class Admission:
    def __init__(
        self, authorizer: Authorizer | None = None, *, is_closed: bool = False, acl_dry_run: AclDryRun | None = None
    ) -> None:
        """Create the authentication policy. Without an `authorizer`, accepted callers may do everything.

        In that case `is_closed` says whether callers need a certificate, and `acl_dry_run` records what an authorizer
        would deny.
        """
        self.authorizer = authorizer
        self._requires_authentication = is_closed
        self._acl_dry_run = acl_dry_run
        self.check: Check | None = self._check_call_allowed if is_closed or acl_dry_run is not None else None
        """The check to run on each call, or None if everything is allowed."""
        if authorizer is not None:
            self.check = authorizer.check
        self._usual_check = self.check
        self._is_locked = False

    def set_locked(self, is_locked: bool) -> None:
        """Reject all clients while the cluster requires ACLs that this node cannot enforce."""
        self._is_locked = is_locked
        self.check = _reject_clients if is_locked else self._usual_check

    def is_admitted(self, caller: Caller) -> bool:
        """Return whether `caller` may call methods other than login."""
        if self._is_locked:
            return caller.kind is CallerKind.NODE
        if self.authorizer is not None:
            return caller.kind in (CallerKind.USER, CallerKind.NODE)
        return not self._requires_authentication or caller.kind is not CallerKind.ANONYMOUS

    def may_open_stream(self, stream: AnyRpc, caller: Caller) -> bool:
        """Return whether `caller` is authorized to use the streaming method `stream` on at least one resource.

        The result is False for methods that are allowed before authentication. A caller for which it is False cannot
        reserve memory through that stream.
        """
        if stream.anonymous:
            return False
        use = stream.per_message
        return self.authorizer is None or use is None or self.authorizer.permissions.is_allowed_on_any(caller, *use)

    def _check_call_allowed(self, method: AnyRpc, request: Any, caller: Caller) -> None:
        if not self.is_admitted(caller) and not method.anonymous:
            raise Unauthenticated("this cluster requires a trusted client certificate")
        if self._acl_dry_run is not None:
            self._acl_dry_run.record_missing_permissions(method, request, caller)


def _reject_clients(_method: AnyRpc, _request: Any, caller: Caller) -> None:
    if caller.kind is not CallerKind.NODE:
        raise NotReady("the cluster enforces ACLs, but the configuration of this node has no 'permissions' section")
