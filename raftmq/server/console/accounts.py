"""What the console tells users about their own access."""

from __future__ import annotations

import zlib
from collections import defaultdict

from raftmq.common.auth.acl_rules import Operation, Resource
from raftmq.common.auth.permissions import Permissions
from raftmq.common.auth.principals import Caller
from raftmq.common.auth.token_groups import stable_id
from raftmq.config import models
from raftmq.config.token_issuers import RoleGrant

_LIST_PAGES = {Resource.TOPIC: "/topics", Resource.EXCHANGE: "/exchanges", Resource.GROUP: "/groups"}
"""The pages that show a user only what they may see, in order of preference."""
_CHANGES = Operation.WRITE | Operation.CREATE | Operation.ALTER | Operation.DELETE


class AccountDescriber:
    def __init__(self, section: models.Permissions) -> None:
        self._administrator_contact = section.contact or ", ".join(section.administrators)
        self._grants_by_group: defaultdict[int, dict[RoleGrant, None]] = defaultdict(dict)
        """The grants by group id, without the repetitions in several entries for one issuer."""
        for entry in section.tokens:
            for grant in () if entry.roles is None else entry.roles.grants:
                self._grants_by_group[stable_id(entry.issuer, grant.members_of)][grant] = None

    def describe(self, caller: Caller, permissions: Permissions) -> dict[str, object]:
        groups = sorted(caller.groups, key=lambda group: group.name)
        return {
            "isAdministrator": permissions.is_administrator(caller),
            "isReadOnly": not any(permissions.is_allowed_on_any(caller, kind, _CHANGES) for kind in Resource),
            "rulesDigest": zlib.crc32(repr(list(permissions.rules_of(caller))).encode()),
            "grants": [grant.model_dump() for group in groups for grant in self._grants_by_group[group.id]],
            "startPage": _start_page(caller, permissions),
            "contact": self._administrator_contact,
        }


def _start_page(caller: Caller, permissions: Permissions) -> str:
    """Return the route of the first page that has something for this user."""
    if permissions.allowed_operations(caller, Resource.CLUSTER, "") & Operation.DESCRIBE:
        return "/"
    anything = ~Operation(0)
    allowed = (page for kind, page in _LIST_PAGES.items() if permissions.is_allowed_on_any(caller, kind, anything))
    return next(allowed, "/account")
