"""Authorization: the ACL checks for each method and for the resources that its request names.

``raftmq.common.rpc_methods`` declares what each method needs. A method that declares nothing is denied to everyone
except the cluster itself. Checks use only names and never look the resources up, so a resource that the caller may not
describe gets the same error as a missing one, with the same response time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import Operation, Resource
from raftmq.common.auth.audit import AuditEvent, AuditLog
from raftmq.common.auth.permissions import Permissions, Sees, allow_everything
from raftmq.common.auth.principals import NO_USER_IN_CERTIFICATE, Caller, CallerKind
from raftmq.common.auth.producer_id_ownership import ProducerOwners
from raftmq.common.rpc import ITSELF, AnyRpc, Need
from raftmq.core.metadata.image import MetadataImage
from raftmq.errors import (
    PermissionDenied,
    QueueFull,
    RaftmqError,
    Unauthenticated,
)
from raftmq.node.broker.security.exemptions import is_exempt
from raftmq.node.broker.security.label_permissions import LABEL_DESTINATIONS
from raftmq.node.broker.security.redaction import redact_error, redact_results
from raftmq.v1.access_pb2 import CreateAccessKeyResponse

NAME_SHOWN = 100
"""Maximum number of characters of a requested name that an error message quotes."""
_REWRITTEN = {rpc_methods.INIT_PRODUCER, rpc_methods.PRODUCE, rpc_methods.PUBLISH, rpc_methods.ACK_AND_PUBLISH}
"""Methods whose response or error depends on the caller: it has a producer id, or may name a hidden queue."""


class Authorizer:
    def __init__(
        self,
        permissions: Permissions,
        owners: ProducerOwners | None = None,
        image: Callable[[], MetadataImage] = MetadataImage,
        *,
        audit: AuditLog | None = None,
    ) -> None:
        """Create an authorizer that enforces `permissions`. `owners` ties each producer id to its user; without
        it, ownership is not checked. `image` returns the current cluster metadata.
        """
        self.permissions = permissions
        self._image = image
        self._producer_owners = owners
        self.audit = audit
        self._waiting_calls: dict[asyncio.Timeout, Callable[[], None]] = {}
        """The waiting calls, each with the check to repeat when rules change."""
        self.on_rules_changed: dict[Callable[[], None], None] = {}
        """The callbacks of long polls that repeat their checks themselves."""

    def check(self, method: AnyRpc, request: Any, caller: Caller) -> None:
        """Authorize a request. Raises Unauthenticated, PermissionDenied, or the NotFound of a missing resource."""
        if caller.kind is CallerKind.NODE:
            return
        for need in self._required_permissions(method, caller):
            for field, name in need.names(request):
                rights = self.permissions.allowed_operations(caller, need.resource, name)
                if not rights & need.operation_bit and not is_exempt(need, request, caller, self._image()):
                    self._audit_denial(method, caller, "PERMISSION_DENIED", _resource_label(need, name))
                    is_known = bool(rights & Operation.DESCRIBE) or self.permissions.was_recently_visible(
                        caller, need.resource, name
                    )
                    raise _denial_error(caller, need, field, name, is_known=is_known)
        if method in LABEL_DESTINATIONS:
            for need, name in LABEL_DESTINATIONS[method](request):
                if not self.permissions.allowed_operations(caller, need.resource, name) & need.operation_bit:
                    self._audit_denial(method, caller, "PERMISSION_DENIED", _resource_label(need, name))
                    raise _denial_error(caller, need, need.field, name, is_known=False)
        if method is rpc_methods.PRODUCE and (producer := request.batch.header.producer_id):
            self.expect_producer_owner(caller, producer, "batch.header.producer_id")
        if method.is_transactional and request.HasField("transaction"):
            self.expect_producer_owner(caller, request.transaction.producer_id, "transaction.producer_id")

    def expect_producer_owner(self, caller: Caller, producer_id: int, field: str) -> None:
        """Raise PermissionDenied if the producer, and thus its transactions, belongs to another user."""
        if self._producer_owners is not None and caller.kind is not CallerKind.NODE:
            self._producer_owners.check(caller, producer_id, field)

    async def tag_producer_id(self, caller: Caller, producer_id: int) -> int:
        """Tag a newly allocated producer id, or the first id of a range, as belonging to `caller`, so that other users
        cannot use it. Return the tagged id, which the client must use.
        """
        return (
            producer_id
            if self._producer_owners is None or caller.kind is CallerKind.NODE
            else await self._producer_owners.tag_with_owner(caller, producer_id)
        )

    def check_stream(self, method: AnyRpc, caller: Caller) -> None:
        """Authorize `caller` to open a stream of `method`. The requests on the stream are authorized separately."""
        try:
            self.check(method, None, caller)
        except RaftmqError as error:
            if method.is_administrative:
                self._audit_change(method, None, caller, error.reason)
            raise
        if method.is_administrative:
            self._audit_change(method, None, caller, "OK")

    def _required_permissions(self, method: AnyRpc, caller: Caller) -> Sequence[Need]:
        if method.needs is None:
            raise PermissionDenied(f"access to {method.path} is denied: this node has no authorization rule for it")
        if method.anonymous:
            return ()
        if caller.kind is not CallerKind.USER:
            self._audit_denial(method, caller, "UNAUTHENTICATED")
            if caller.kind is CallerKind.UNNAMED:
                raise Unauthenticated(NO_USER_IN_CERTIFICATE)
            raise Unauthenticated("this cluster requires authentication: sign in, or present a client certificate")
        return method.needs

    # -- the audit log -----------------------------------------------------------------------------------------------

    def _audit_denial(self, method: AnyRpc, caller: Caller, reason: str, *resources: str) -> None:
        if self.audit is not None and not method.is_administrative:
            self.audit.log_denial(AuditEvent(caller, method.short_name, resources, reason))

    def is_audited(self, method: AnyRpc, *, forwarded: bool) -> bool:
        """Return whether this node writes the call to the audit log.

        Normally the node that the client called writes the entry. Changes to users and rules are also audited where
        they are decided, because the forwarding node may keep no audit log or may not belong to the cluster.
        """
        return _changes_access(method) if forwarded else method.is_administrative

    async def audit_call[T](self, method: AnyRpc, request: Any, caller: Caller, answer: Awaitable[T]) -> T:
        """Await the `answer` to an administrative call, and write its outcome to the audit log."""
        try:
            response = await answer
        except RaftmqError as error:
            self._audit_change(method, request, caller, error.reason)
            raise
        self._audit_change(method, request, caller, "OK", *_changed_access_keys(method, request, response))
        return response

    def _audit_change(self, method: AnyRpc, request: Any, caller: Caller, outcome: str, *more: str) -> None:
        if self.audit is None or (caller.kind is CallerKind.NODE and not _changes_access(method)):
            return
        needs = method.needs or ()
        resources = dict.fromkeys(_resource_label(need, name) for need in needs for _, name in need.names(request))
        event = AuditEvent(caller, method.short_name, (*resources, *more), outcome)
        if outcome in ("PERMISSION_DENIED", "UNAUTHENTICATED"):
            self.audit.log_denial(event)
        else:
            self.audit.log_change(event)

    # -- responses ---------------------------------------------------------------------------------------------------

    @staticmethod
    def filters_responses(method: AnyRpc) -> bool:
        """Return whether the responses of `method` must go through ``filter_response``."""
        return method.long_poll or bool(method.filters) or method in _REWRITTEN

    async def filter_response(self, method: AnyRpc, request: Any, caller: Caller, answer: Awaitable[Any]) -> Any:
        """Await the response to `request`, and filter out the topics, consumer groups and other resources that `caller`
        has no permission to see.

        Raises PermissionDenied if the permission is revoked during the wait.
        """
        if caller.kind is CallerKind.NODE:
            return await answer
        if method.long_poll:
            return await self._run_while_allowed(lambda: self.check(method, request, caller), caller, answer)
        try:
            response = await answer
        except QueueFull as error:
            raise redact_error(error, self.visibility_filter(caller)) from None
        if method is rpc_methods.PUBLISH:
            redact_results(response, self.visibility_filter(caller))
        if method is rpc_methods.INIT_PRODUCER and not request.producer_id:
            response.producer_id = await self.tag_producer_id(caller, response.producer_id)
        if method.filters:
            sees = self.visibility_filter(caller)
            for path, names in method.filters.items():
                _remove_hidden_items(response, path, names, sees)
        return response

    def visibility_filter(self, caller: Caller) -> Sees:
        """Return a predicate that says whether `caller` may describe a resource, given its type and name."""
        return allow_everything if caller.kind is CallerKind.NODE else partial(self.permissions.may_describe, caller)

    async def serve_stream_while_allowed(self, method: AnyRpc, caller: Caller, serving: Awaitable[None]) -> None:
        """Wait for a stream to end. Raises PermissionDenied if the caller loses permission first."""
        await self._run_while_allowed(lambda: self.check(method, None, caller), caller, serving)

    async def _run_while_allowed[T](self, check: Callable[[], None], caller: Caller, answer: Awaitable[T]) -> T:
        try:
            async with asyncio.timeout(None) as waiting:
                self._waiting_calls[waiting] = check
                try:
                    return await answer
                finally:
                    del self._waiting_calls[waiting]
        except TimeoutError:
            if not waiting.expired():
                raise
            raise PermissionDenied(f"{caller} no longer has permission to continue this call") from None

    def recheck_running_calls(self) -> None:
        """Recheck long-running calls after an ACL change, and end those whose callers no longer have permission."""
        for changed in list(self.on_rules_changed):
            changed()
        for waiting, check in list(self._waiting_calls.items()):
            try:
                check()
            except RaftmqError:
                if not waiting.expired():
                    waiting.reschedule(asyncio.get_running_loop().time())


def _remove_hidden_items(message: Any, path: str, names: Mapping[str, Resource], sees: Sees) -> None:
    """Remove the items of the response's repeated field `path` that name a resource which the caller may not see.

    Items with an empty name are kept.
    """
    field, _, below = path.partition("[].")
    rows = getattr(message, field)
    if below:
        for row in rows:
            _remove_hidden_items(row, below, names, sees)
        return
    kept = [row for row in rows if all(_is_item_visible(row, name, resource, sees) for name, resource in names.items())]
    if len(kept) < len(rows):
        del rows[:]
        rows.extend(kept)


def _is_item_visible(row: Any, field: str, resource: Resource, sees: Sees) -> bool:
    name = row if field == ITSELF else getattr(row, field)
    return not name or sees(resource, name)


def _denial_error(caller: Caller, need: Need, field: str, name: str, *, is_known: bool) -> RaftmqError:
    """Build the error for a denied call. Unless `is_known` is true, the error does not reveal whether `name` exists.

    `is_known` means that the caller is allowed to know whether it exists, or once was.
    """
    resource = need.resource.name.lower()
    shown = name[:NAME_SHOWN]
    if need.missing is not None and not is_known:
        return need.missing(f"there is no {resource} {shown!r} that {caller} may see", field=field)
    operation = (need.operation.name or "").lower()
    subject = "the cluster" if need.resource is Resource.CLUSTER else f"{resource} {shown!r}"
    return PermissionDenied(
        f"{caller} may not {operation} {subject}" + (f": {need.purpose}" if need.purpose else ""),
        field=field,
        metadata={"operation": operation, "resource": resource, "name": shown},
    )


def _changes_access(method: AnyRpc) -> bool:
    return method.is_administrative and method.short_name.startswith("Access.")


def _changed_access_keys(method: AnyRpc, request: Any, response: Any) -> tuple[str, ...]:
    """Return the access keys that a call changed, for the audit log. `response` is a message or its bytes."""
    if method is rpc_methods.CREATE_ACCESS_KEY:
        key = (CreateAccessKeyResponse.FromString(response) if isinstance(response, bytes) else response).key
        return f"user {key.user}", f"access key {key.key_id}"
    return (f"access key {request.key_id}",) if method is rpc_methods.DELETE_ACCESS_KEY else ()


def _resource_label(need: Need, name: str) -> str:
    return "cluster" if need.resource is Resource.CLUSTER else f"{need.resource.name.lower()} {name}"
