"""ACL dry run, which records the calls that would be denied if ACLs (``permissions:`` in cluster.yml) were enforced.

It runs on a node that requires client certificates but has no ACLs yet.

Each call is checked as ``authorizer`` would check it, and then proceeds regardless. Missing permissions are stored per
user and resource, not per call, so the check takes as long as real enforcement and memory is bounded by `MISSING_MAX`.
"""

from __future__ import annotations

import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

from raftmq.common.auth.acl_rules import ANY_NAME, Operation, Resource, Rule, Rules, is_denied, is_internal_topic_name
from raftmq.common.auth.audit import client_address
from raftmq.common.auth.permissions import NAME_CHARACTERS, Permissions
from raftmq.common.auth.principals import Caller, CallerKind
from raftmq.common.rpc import AnyRpc
from raftmq.core.metadata.image import MetadataImage
from raftmq.errors import InvalidArgument, Unauthenticated
from raftmq.node.broker.security.exemptions import is_exempt
from raftmq.node.broker.security.label_permissions import LABEL_DESTINATIONS

ADMINISTRATORS = ("admin",)
"""The administrators in the section that ``raftmq init --tls`` writes."""
USERS_KEPT_S = 86_400.0
"""How long a missing permission is remembered. A full day covers nightly jobs."""
HOSTS_KEPT_S = 3_600.0
MISSING_MAX = 200
HOSTS_MAX = 100

_Missing = tuple[str, Resource, str, int]
"""User, resource, name and operation."""


class AclDryRun:
    def __init__(
        self,
        rules: Callable[[], Rules],
        clock: Callable[[], float] = time.monotonic,
        image: Callable[[], MetadataImage] = MetadataImage,
    ) -> None:
        """Create a dry run. `rules` and `image` return the current ACL rules and metadata. `clock` returns seconds."""
        self._rules = rules
        self._metadata_image = image
        self._clock = clock
        self._permissions = Permissions(ADMINISTRATORS, rules)
        self._missing_permissions: OrderedDict[_Missing, float] = OrderedDict()
        self._anonymous_hosts: OrderedDict[str, float] = OrderedDict()

    def record_missing_permissions(self, method: AnyRpc, request: Any, caller: Caller) -> None:
        """Record the permissions that `caller` lacks for this call. Never raises."""
        if method.needs is None or method.anonymous or caller.kind is CallerKind.NODE:
            return
        if caller.kind is not CallerKind.USER:
            if host := client_address.get():
                self._record_last_seen(self._anonymous_hosts, host, HOSTS_MAX)
            return
        for need in method.needs:
            try:
                for _, name in need.names(request):
                    has = self._permissions.allowed_operations(caller, need.resource, name) & need.operation_bit
                    if not has and not is_exempt(need, request, caller, self._metadata_image()):
                        missing = caller.name, need.resource, name[:NAME_CHARACTERS], need.operation_bit
                        self._record_last_seen(self._missing_permissions, missing, MISSING_MAX)
            except InvalidArgument, Unauthenticated:
                pass  # too many names, which the method rejects anyway, or a login too old for this call
        for need, name in LABEL_DESTINATIONS[method](request) if method in LABEL_DESTINATIONS else ():
            if not self._permissions.allowed_operations(caller, need.resource, name) & need.operation_bit:
                missing = caller.name, need.resource, name[:NAME_CHARACTERS], need.operation_bit
                self._record_last_seen(self._missing_permissions, missing, MISSING_MAX)

    def _record_last_seen[KeyT](self, seen: OrderedDict[KeyT, float], what: KeyT, most: int) -> None:
        seen[what] = self._clock()
        seen.move_to_end(what)
        if len(seen) > most:
            seen.popitem(last=False)

    def anonymous_hosts(self) -> list[str]:
        """Return the hosts whose clients recently called without authenticating as a user, with or without TLS."""
        since = self._clock() - HOSTS_KEPT_S
        return sorted(host for host, at in self._anonymous_hosts.items() if at >= since)

    def missing_rules(self) -> list[Rule]:
        """Return the ACL rules that users would need for their recent calls to succeed once ACLs are enforced.

        Operations that current rules allow are omitted, as are those that they explicitly deny.
        """
        since = self._clock() - USERS_KEPT_S
        rules = self._rules()
        operations_by_key: dict[tuple[str, Resource, str], int] = {}
        for (user, resource, name, bit), at in self._missing_permissions.items():
            if at < since or (resource is Resource.TOPIC and is_internal_topic_name(name)):
                continue  # rules do not apply to raftmq's own topics
            has = self._permissions.allowed_operations(Caller.user(user), resource, name) & bit
            if not has and not is_denied(rules, user, resource, name, bit):
                key = user, resource, name or ANY_NAME
                operations_by_key[key] = operations_by_key.get(key, 0) | bit
        describe = Operation.DESCRIBE.value  # implied by any other permission
        return [
            Rule(*key, allow=operations & ~describe or describe)
            for key, operations in sorted(operations_by_key.items())
        ]
