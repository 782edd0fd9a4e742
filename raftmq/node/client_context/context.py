"""The client context, through which the Kafka, AMQP and SQS listeners make all broker calls on behalf of a client.

Every call is authorized, charged to a quota, counted and audited as the same call over gRPC would be.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from copy import copy
from typing import Any, Self

from google.protobuf.message import Message

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import Resource
from raftmq.common.auth.permissions import Sees
from raftmq.common.auth.principals import ANONYMOUS, NODE, Caller
from raftmq.common.ids import GroupId
from raftmq.common.rpc import AnyMethod, Method
from raftmq.core.metadata.cross_protocol_queues import PROTOCOL_GROUPS
from raftmq.errors import (
    DeadlineExceeded,
    NotEnoughReplicas,
    NotLeader,
    PermissionDenied,
    QueueFull,
    RaftmqError,
    Unavailable,
    UnknownQueueGroup,
)
from raftmq.node.broker.dispatch.checked_append import CheckedAppend
from raftmq.node.broker.dispatch.client_activity import ClientActivity
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.leader_change_watch import LeaderWatch
from raftmq.node.broker.security.quotas import client_name_for_host
from raftmq.node.broker.security.redaction import redact_error
from raftmq.node.client_context.node_access import NodeAccess
from raftmq.node.net.interceptor import CallCounts
from raftmq.node.partition.leader.append import Ack, Done

CALL_MS = 15_000
"""The timeout of a call for which the client's request gives none."""
QUOTA_WAIT_S = 20.0
"""How long a request waits for a quota. The clients of all protocols wait at least 30 s for a response by default."""
RETRY_PAUSE_S = 0.1
RETRY_MIN_S = 1.0
"""A call is not retried with less time left: the client would get a timeout instead of the real error."""


def should_retry(method: AnyMethod, error: RaftmqError) -> bool:
    """Return whether a front end retries a call after `error`.

    Errors that a failover causes are retried, because AMQP and SQS clients know nothing of leaders. Back-pressure is
    passed on at once: a full queue or disk, an overloaded node, or too few in-sync replicas for a write.
    """
    if method is rpc_methods.PRODUCE and isinstance(error, NotEnoughReplicas):
        return False
    return isinstance(error, Unavailable | NotLeader | DeadlineExceeded)


class PrivilegedMethods:
    """The broker methods that a front end may call with the node's permissions, instead of the client's, for one
    purpose."""

    def __init__(self, *methods: AnyMethod) -> None:
        self.methods = frozenset(methods)


class ClientContext:
    """A client's address and principal, and its calls into the broker. Each protocol's session extends this class.

    `counts` holds the node's request metrics. `leaders` is needed only for calls that name a `group`.
    """

    has_quota = True
    """Whether calls are charged to a quota. Background work is not."""
    activity: ClientActivity | None = None
    """The activity of the client's connection, in which its calls are recorded."""
    _grant: PrivilegedMethods | None = None
    _elevated_from = NODE

    def __init__(
        self,
        node: NodeAccess,
        counts: CallCounts,
        host: str = "",
        caller: Caller = ANONYMOUS,
        leaders: LeaderWatch | None = None,
    ) -> None:
        self.node = node
        self._calls = node._dispatcher
        self.counts = counts
        self.host = host
        """The client's IP address."""
        self.caller = caller
        self._leader_watch = leaders

    # -- authorization -----------------------------------------------------------------------------------------------

    @property
    def is_admitted(self) -> bool:
        """Whether the client may do anything besides authenticating."""
        return self._calls.is_admitted(self.caller)

    def authorize[RequestT: Message](self, method: Method[RequestT, Any], request: RequestT) -> None:
        """Raise the RaftmqError with which the broker would deny this call, without making the call."""
        try:
            self._calls.check(method, request, self.caller)
        except UnknownQueueGroup:
            self._deny_hidden_queue_group(request)
            raise

    def may[RequestT: Message](self, method: Method[RequestT, Any], request: RequestT) -> bool:
        """Return whether the client is allowed to make this call."""
        try:
            self.authorize(method, request)
        except RaftmqError:
            return False
        return True

    def _deny_hidden_queue_group(self, request: Any) -> None:
        """Raise PermissionDenied if the client may describe the request's topic, but not the built-in work queue (queue
        group) through which AMQP or SQS clients consume it.

        The broker reports such a group as missing. Its name is no secret, and clients would conclude that the queue
        does not exist.
        """
        group = getattr(request, "group", "")
        if (
            group in PROTOCOL_GROUPS
            and not self.may_see(Resource.GROUP, group)
            and self.may_see(Resource.TOPIC, request.topic)
        ):
            raise PermissionDenied(
                f"{self.caller} has no permission on group {group!r}, the queue group through which this "
                "protocol's clients consume: add an ACL rule for it",
                field="group",
            )

    @property
    def sees(self) -> Sees:
        """Like ``may_see``, for many names at once."""
        return self._calls.visibility_filter(self.caller)

    def may_see(self, resource: Resource, name: str) -> bool:
        """Return whether the client may know that this resource exists."""
        return self.sees(resource, name)

    def with_node_permissions(self, grant: PrivilegedMethods) -> Self:
        """Return a copy of this context that calls the broker methods listed in `grant` with the node's permissions
        instead of the client's, and without a quota.

        Administrative calls are still audited under the client's name, if there is a client.
        """
        elevated = copy(self)
        elevated.caller = NODE
        elevated.has_quota = False
        elevated._grant = grant
        if self.caller.name:
            elevated._elevated_from = self.caller
        return elevated

    # -- calls -------------------------------------------------------------------------------------------------------

    @property
    def quota_principal(self) -> str:
        """The name under which quotas are charged: the user's, or else the client's address."""
        return self.caller.name or client_name_for_host(self.host)

    @property
    def is_subject_to_quota(self) -> bool:
        """Whether a quota may apply to this client's calls."""
        return self._calls.quotas.active and self.has_quota

    async def wait_for_quota(self, method: AnyMethod, within_s: float) -> bool:
        """Wait until the client's quotas allow a request, and return True. Return False after `within_s`."""
        return await self._calls.quotas.wait_for_quota(self.quota_principal, method, within_s=within_s)

    async def charge_request(self, method: AnyMethod, size: int, within_s: float = QUOTA_WAIT_S) -> None:
        """Wait until the client's quotas allow a request of `size` bytes, and charge it. Check `is_subject_to_quota`
        first. Raises QuotaExceeded after `within_s`.
        """
        await self.wait_for_quota(method, within_s)
        self._calls.quotas.admit(self.quota_principal, method, size)

    def charge_response(self, method: AnyMethod, size: int) -> None:
        self._calls.quotas.charge_response(self.quota_principal, method, size)

    @property
    def is_closing(self) -> bool:
        """Whether the node is shutting down and waits for this client's calls to finish. Failed calls are then not
        retried."""
        return False

    async def call[RequestT: Message, ResponseT: Message](
        self,
        method: Method[RequestT, ResponseT],
        request: RequestT,
        within_ms: int = CALL_MS,
        *,
        group: GroupId | None = None,
        patient: bool = True,
        retry: bool = False,
        on_routed: Callable[[], None] | None = None,
        quota_wait_s: float = QUOTA_WAIT_S,
    ) -> ResponseT:
        """Call the broker, and return its response or raise its RaftmqError.

        A client that exceeds its quota is delayed for up to `quota_wait_s`, and only then gets QuotaExceeded.

        `group` is the Raft group whose leader responds: the call fails soon after a leader that hangs is replaced.
        With `patient` false, the call does not wait for an election. With `retry`, it is repeated for up to `within_ms`
        after the errors that ``should_retry`` accepts, and is counted and audited once. Without `retry`, `on_routed`
        is called when the waits for quotas and metadata are over, right before the request is handled or forwarded.
        """
        assert self._grant is None or method in self._grant.methods, f"the grant does not cover {method}"
        is_metered = self.is_subject_to_quota
        if is_metered:
            await self.charge_request(method, request.ByteSize(), quota_wait_s)
            if method.fetches:
                self._calls.quotas.limit_read(self.quota_principal, request)
        context = CallContext.for_new_call(max(within_ms, 1), self.caller, wait_for_leader=patient)
        call = (
            self._call_with_retries(method, request, context, group)
            if retry
            else self._attempt(method, request, context, group, on_routed)
        )
        activity = self.activity
        source = None if activity is None else activity.begin(request)
        try:
            response = await self.with_audit(method, request, call)
            if activity is not None:
                activity.note_response(source, response)
        except RaftmqError as error:
            self.counts.add(method.path, error.reason)
            if isinstance(error, UnknownQueueGroup):
                self._deny_hidden_queue_group(request)
            raise
        finally:
            if activity is not None:
                activity.end(source)
        self.counts.add(method.path, "OK")
        if is_metered:
            self.charge_response(method, response.ByteSize())
        return response

    def begin_append(self, append: CheckedAppend, done: Done) -> bool:
        """Start appending validated records without a request message, a task or a timer. They are authorized, charged
        and counted as a Produce call.

        Return False, without any effect, if that takes a call: another node leads the partition, or the append would
        have to wait, for example for a quota or for metadata. The caller must keep later appends from overtaking it.

        Otherwise ``done`` is called once with the acknowledgement or the error, which is never retried. That can happen
        before this returns or in the middle of a Raft round, so ``done`` must only record the result.
        """
        method = rpc_methods.PRODUCE
        calls = self._calls
        records = append.records
        assert self._grant is None or method in self._grant.methods, f"the grant does not cover {method}"
        is_metered = self.is_subject_to_quota
        if is_metered and calls.quotas.wait_s(self.quota_principal, method):
            return False

        def on_result(result: Ack | RaftmqError) -> None:
            self.counts.add(method.path, "OK" if isinstance(result, Ack) else result.reason)
            done(redact_error(result, self.sees) if isinstance(result, QueueFull) else result)

        try:
            if not calls.begin_append(append, self.caller, on_result):
                return False
        except RaftmqError as error:
            on_result(error)
        if is_metered:
            calls.quotas.charge_request(self.quota_principal, method, records.size)
        if self.activity is not None:
            self.activity.published += records.count
        return True

    def with_audit[RequestT: Message, T](
        self, method: Method[RequestT, Any], request: RequestT, operation: Awaitable[T]
    ) -> Awaitable[T]:
        """Wrap `operation` so that its outcome is written to the audit log, if `method` is administrative."""
        authorizer = self._calls.authorizer
        if authorizer is None or not method.is_administrative:
            return operation
        caller = self.caller if self._grant is None else self._elevated_from
        return authorizer.audit_call(method, request, caller, operation)

    def _attempt[RequestT: Message, ResponseT: Message](
        self,
        method: Method[RequestT, ResponseT],
        request: RequestT,
        context: CallContext,
        group: GroupId | None,
        on_routed: Callable[[], None] | None = None,
    ) -> Awaitable[ResponseT]:
        call = self._calls.call(method, request, context, on_routed)
        if group is None:
            return call
        assert self._leader_watch is not None, "a context whose calls name a group watches the leaders"
        return self._leader_watch.await_unless_replaced(group, call)

    async def _call_with_retries[RequestT: Message, ResponseT: Message](
        self, method: Method[RequestT, ResponseT], request: RequestT, context: CallContext, group: GroupId | None
    ) -> ResponseT:
        while True:
            try:
                return await self._attempt(method, request, context.with_time_limit(CALL_MS), group)
            except RaftmqError as error:
                if not should_retry(method, error) or self.is_closing or context.remaining_ms < RETRY_MIN_S * 1000:
                    raise
            await asyncio.sleep(RETRY_PAUSE_S)
