"""Reports the users and ACLs that a secured standby lacks, if the mirror does not copy them.

Without them, applications cannot log in or work after a failover. Passwords cannot be compared, because their hashes
are salted.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Hashable, Mapping

from raftmq.common import rpc_methods
from raftmq.errors import RaftmqError
from raftmq.mirror.connection import MirrorConnection
from raftmq.mirror.definitions import Acls
from raftmq.mirror.findings import Finding, Kind
from raftmq.mirror.rpc_helpers import is_transient
from raftmq.v1 import access_pb2

USERS_NAMED = 5
_Owners = Mapping[Hashable, str]
"""Maps each item of a kind to the name of its user."""


async def _users(cluster: MirrorConnection) -> _Owners:
    listed = await cluster.read(rpc_methods.LIST_USERS, access_pb2.ListUsersRequest())
    return {user.name: user.name for user in listed.users}


async def _access_keys(cluster: MirrorConnection) -> _Owners:
    listed = await cluster.read(rpc_methods.LIST_ACCESS_KEYS, access_pb2.ListAccessKeysRequest())
    return {key.key_id: key.user for key in listed.keys}


async def _acls(cluster: MirrorConnection) -> _Owners:
    rules = await Acls().export(cluster)
    return {(key, tuple(rule.allow), tuple(rule.deny)): rule.user for key, rule in rules.items()}


_KINDS: tuple[tuple[Kind, Kind, Callable[[MirrorConnection], Awaitable[_Owners]]], ...] = (
    (Kind.USERS, Kind.USERS, _users),
    (Kind.ACCESS_KEYS, Kind.USERS, _access_keys),
    (Kind.ACLS, Kind.ACLS, _acls),
)
"""Each kind, the value of ``--include`` that copies it, and the function that lists it."""


async def compare_access(
    source: MirrorConnection, destination: MirrorConnection, included: Collection[str], own_users: Collection[str]
) -> list[Finding]:
    """Compare the kinds that are not `included`, apart from the mirror's `own_users`. Raises transient errors."""
    findings = []
    for kind, option, list_items in _KINDS:
        if option in included:
            continue
        try:
            wanted = await list_items(source)
            present = await list_items(destination)
        except RaftmqError as error:
            if is_transient(error):
                raise
            findings.append(Finding(kind, f"they are not copied, and cannot be compared: {error.message}"))
            continue
        if users := sorted({user for item, user in wanted.items() if item not in present and user not in own_users}):
            named = ", ".join(users[:USERS_NAMED]) + f" and {len(users) - USERS_NAMED} more" * (
                len(users) > USERS_NAMED
            )
            text = f"this cluster lacks what the source has for {named}: run the mirror with --include {option}"
            findings.append(Finding(kind, text))
    return findings
