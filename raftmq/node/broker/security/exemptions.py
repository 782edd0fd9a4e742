"""Evaluates the conditions under which a request does not need one of its method's permissions."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Any

from raftmq.common.auth.principals import Caller
from raftmq.common.rpc import Exemption, Need
from raftmq.core.metadata.image import MetadataImage
from raftmq.errors import Unauthenticated
from raftmq.node.broker.security import binding_permissions, destructive_requests


def is_exempt(need: Need, request: Any, caller: Caller, image: MetadataImage) -> bool:
    """Return whether `request` does not need this permission. Raises Unauthenticated if the login is too old for it."""
    return need.unless is not None and CONDITIONS[need.unless](request, caller, image)


def _affects_only_one_queue_group(request: Any, caller: Caller, image: MetadataImage) -> bool:
    """Return whether a request affects only one work queue (queue group), and leaves the message in the log for the
    topic's other readers.
    """
    return bool(request.group) and destructive_requests.skips_no_messages(request, caller, image)


def _is_own_password_change(request: Any, caller: Caller, _image: MetadataImage) -> bool:
    """Return whether a user is replacing their own password.

    Adding a first password does not count, because it would turn a temporary certificate or token into permanent
    access. A stolen session could gain permanent access in the same way, so this raises Unauthenticated unless the user
    authenticated moments ago. Clients then log in again and retry.
    """
    if not request.replace or request.name != caller.name:
        return False
    if time.time() > caller.proven_until_s:
        raise Unauthenticated("changing a password requires the old one: log in again with it, and retry")
    return True


CONDITIONS: Mapping[Exemption, Callable[[Any, Caller, MetadataImage], bool]] = {
    Exemption.ALTERS_NO_RETENTION: destructive_requests.keeps_retention,
    Exemption.CREATES_WHAT_STAYS: destructive_requests.creates_permanent_topic,
    Exemption.DECLARES: lambda request, *_: not request.HasField("replaced_label"),
    Exemption.HAS_NO_GROUPS: lambda request, *_: not request.queue_groups,
    Exemption.IS_ABOUT_CALLER: lambda request, caller, _: request.user == caller.name,
    Exemption.IS_OF_ONE_GROUP: _affects_only_one_queue_group,
    Exemption.IS_OWN_PASSWORD: _is_own_password_change,
    Exemption.IS_UNFORCED: lambda request, *_: not request.force,
    Exemption.MAY_BIND: binding_permissions.may_bind,
    Exemption.MAY_UNBIND_SOURCES: binding_permissions.may_unbind_sources,
    Exemption.NAMES_A_RESOURCE: lambda request, *_: request.WhichOneof("subject") in ("partition", "group", "queue"),
    Exemption.OMITS_VERIFIERS: lambda request, *_: not request.include_verifiers,
    Exemption.PASSES_NOTHING_OVER: destructive_requests.skips_no_messages,
    Exemption.RELABELS: lambda request, *_: request.HasField("replaced_label"),
    Exemption.RESETS_NOTHING_KEPT: destructive_requests.reset_deletes_nothing,
    Exemption.SETS_NO_REMOVAL: destructive_requests.keeps_messages,
}
