"""Call dispatch: parse a request, find the node responsible, and handle or forward it within its deadline.

Requests and responses stay bytes at both ends, so that a forwarded call is not serialized or parsed again.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from random import Random
from typing import Any, cast

from google.protobuf.message import Message

from raftmq.common import rpc_methods
from raftmq.common.aligned_timers import sleep_until_aligned
from raftmq.common.auth.authentication import Authenticator
from raftmq.common.auth.permissions import Sees, allow_everything
from raftmq.common.auth.principals import Caller
from raftmq.common.ids import CONTROLLER_GROUP, GroupId, NodeId, Term
from raftmq.common.rpc import AnyMethod, AnyRpc, Method
from raftmq.core.records.protobuf_wire import parse_request
from raftmq.errors import (
    DeadlineExceeded,
    NoLeader,
    NotLeader,
    NotReady,
    Outcome,
    RaftmqError,
    ShuttingDown,
    Unauthenticated,
    Unavailable,
    Unimplemented,
    UnknownQueueGroup,
    UnknownTopic,
)
from raftmq.node.broker.dispatch.checked_append import BeginAppend, CheckedAppend
from raftmq.node.broker.dispatch.client_activity import DELIVERING, ClientActivity
from raftmq.node.broker.dispatch.connection_table import ConnectionTable
from raftmq.node.broker.dispatch.deadlines import UNKNOWN_NAME_WAIT_MS, CallContext, LeaderRetry, time_budget_ms
from raftmq.node.broker.dispatch.fan_out import fan_out
from raftmq.node.broker.dispatch.forwarded_responses import ForwardedResponses
from raftmq.node.broker.dispatch.method_table import (
    FanOut,
    LeaderTarget,
    MethodHandler,
    NodeTarget,
    Respond,
    Responders,
    StreamHandler,
    SubRequest,
    build_table,
)
from raftmq.node.broker.dispatch.routing import Forwarder, may_route_again, route
from raftmq.node.broker.dispatch.streaming_rpc import Send, Stream
from raftmq.node.broker.security.authentication_policy import Admission
from raftmq.node.broker.security.quotas import Quotas, StreamAllowance
from raftmq.node.broker.security.redaction import with_redaction
from raftmq.node.controller.controller import Controller
from raftmq.node.controller.unused_topics import Readers
from raftmq.node.partition.leader.append import Done
from raftmq.node.partition.local_partitions import LocalPartitions
from raftmq.node.replica.local_replicas import LocalReplicas
from raftmq.node.replica.membership import SILENT_AFTER_MS, no_leader_error, nodes_missing_for_quorum
from raftmq.node.scheduling.memory_budget import MemoryBudget
from raftmq.node.scheduling.scheduler import Scheduler

BACKSTOP_MS = 20
"""Grace period after the deadline before a handler is cancelled. It lets the handler raise its own, more specific
timeout error."""
CALLERS_CHECKED_EVERY_S = 2.0
CATCH_UP_MS = 500
"""How long a node waits for its own metadata after forwarding a method that is declared with ``catches_up``."""

Answer = Message | bytes
"""A response, either serialized by another node or built by this node."""


class CallDispatcher:
    """Dispatches every call on this node, whether it comes from a client or from another node."""

    def __init__(
        self,
        replicas: LocalReplicas,
        local_partitions: LocalPartitions,
        controller: Controller,
        forwarder: Forwarder,
        rng: Random,
        admission: Admission,
        authenticator: Authenticator,
    ) -> None:
        self.methods: Mapping[str, MethodHandler] = {}
        self.streams: Mapping[str, StreamHandler] = {}
        self._replicas = replicas
        self._local_partitions = local_partitions
        self.blocked_writes = local_partitions.blocked_writes
        self._controller = controller
        self._forwarder = forwarder
        self._forwarded_responses = ForwardedResponses(local_partitions.budget)
        self._rng = rng
        self.set_admission_policy(admission)
        self.authenticator = authenticator
        self.quotas = Quotas(controller, replicas.me.node, forwarder.forward_own_call)
        self.readers = Readers()
        self.connections = ConnectionTable(local_partitions.scheduler)
        self._open: dict[Stream, None] = {}
        self._begin_append: BeginAppend = lambda _append, _done: False

    @property
    def budget(self) -> MemoryBudget:
        """The memory budget for in-flight calls. A request counts from the moment it arrives."""
        return self._local_partitions.budget

    @property
    def scheduler(self) -> Scheduler:
        return self._local_partitions.scheduler

    def set_methods(self, entries: Iterable[MethodHandler | StreamHandler]) -> None:
        """Install the handlers, once, before serving. They are set late because some of them call this dispatcher."""
        self.methods, self.streams = build_table(entries)

    def set_append_handler(self, begin: BeginAppend) -> None:
        """Install the handler behind ``begin_append``, before serving."""
        self._begin_append = begin

    # -- unary calls -------------------------------------------------------------------------------------------------

    async def serve(
        self,
        name: str,
        data: bytes,
        remaining_ms: float | None,
        caller: Caller,
        *,
        forwarded: bool = False,
        activity: ClientActivity | None = None,
        quota_principal: str = "",
    ) -> bytes:
        """Parse the serialized request `data` for the method `name`, and return the response.

        `remaining_ms` is the caller's remaining time, or None without a deadline. `forwarded` marks a call from another
        node, and `activity` is that of the client's connection. A read is limited to the allowance of
        `quota_principal`. Raises RaftmqError; any other exception is a bug.
        """
        entry = self.methods.get(name)
        if entry is None:
            raise Unimplemented(f"this node has no method {name[:100]}")
        method = entry.method
        request = parse_request(method.request, data)
        if method.fetches and quota_principal and self.quotas.limit_read(quota_principal, request):
            data = request.SerializeToString()
        context = CallContext.for_new_call(time_budget_ms(remaining_ms), caller, forwarded=forwarded)
        if context.remaining_ms == 0:
            raise DeadlineExceeded(
                "the call's deadline had already passed when it arrived", outcome=Outcome.NOT_APPLIED
            )
        answer: Awaitable[Answer] = _await_with_deadline(method, context, self._call(method, request, data, context))
        if self.authorizer is not None and self.authorizer.is_audited(method, forwarded=forwarded):
            answer = self.authorizer.audit_call(method, request, caller, answer)
        response = await (answer if activity is None else _record_activity(method, request, answer, activity))
        return response if isinstance(response, bytes) else response.SerializeToString()

    async def _call(
        self,
        method: AnyMethod,
        request: Message,
        data: bytes | None,
        context: CallContext,
        on_routed: Callable[[], None] | None = None,
    ) -> Answer:
        """Route and handle `request`. `data` is its serialized form, if available."""
        responders = await self.target(method, request, context)
        if on_routed is not None:
            on_routed()
        return await self._handle_or_forward(method, request, data, responders, context)

    async def _handle_or_forward(
        self,
        method: AnyMethod,
        request: Message,
        data: bytes | None,
        responders: Responders,
        context: CallContext,
        retry: LeaderRetry | None = None,
    ) -> Answer:
        """Handle or forward `request`, and retry if the leader changes. The sub-requests of a fan-out may share one
        retry budget, `retry`.
        """
        while True:
            if responders is None:
                return await self._handle_locally(method, request, context)
            if isinstance(responders, NodeTarget):
                if context.forwarded:
                    raise Unavailable(
                        f"the request is for node {responders.node}, but it reached node {self._controller.node_id}"
                    )
                return await self._forward_to(responders.node, method, data or request.SerializeToString(), context)
            context = context.with_time_limit(responders.limit_ms)
            if isinstance(responders, FanOut):
                return await self._fan_out(method, responders, context, retry)
            target = responders
            try:
                if target.group != CONTROLLER_GROUP and target.group not in self._controller.image.groups:
                    # The topic was deleted, so no leader will come. Validating the request again raises the right
                    # error.
                    responders = self.find(method, request, context)
                    data = None
                    if not isinstance(responders, LeaderTarget):
                        continue
                    target = responders
                return await self._attempt(method, request, data, target, context)
            except RaftmqError as error:
                # The node that forwarded the call retries it, and may know more.
                waits = context.wait_for_leader and not context.forwarded and not target.no_forward
                if not (waits and may_route_again(error, reads=method.reads)):
                    raise
                if self.has_lost_quorum(target.group):  # the client may find it through another node
                    raise self._no_leader_error(target.group) from None
                retry = retry or self.new_leader_retry(context)
                with self._waiting_write(target.group, request.ByteSize() if method.produces else 0, error.message):
                    await retry.back_off_or_raise(error)
                if target.reroute is not None:
                    responders = target.reroute()

    def _waiting_write(self, group: GroupId, size: int, reason: str) -> AbstractContextManager[None]:
        """Count a request while it waits for a leader. Raises MemoryPressure if too many do."""
        if not self.blocked_writes.has_room(group, size):
            self.budget.reject(f"too many requests already wait for a leader: {reason}")
        return self.blocked_writes.hold(group, size)

    async def _fan_out(
        self, method: AnyMethod, plan: FanOut, context: CallContext, retry: LeaderRetry | None = None
    ) -> Message:
        async def ask(part: SubRequest) -> Message:
            responders = part.target or await self.target(method, part.request, context)
            answer = await self._handle_or_forward(method, part.request, None, responders, context, retry)
            return method.response.FromString(answer) if isinstance(answer, bytes) else answer

        merged: Message = await fan_out(plan.requests, ask, plan.merge, plan.until)
        return merged

    async def _attempt(
        self, method: AnyMethod, request: Message, data: bytes | None, target: LeaderTarget, context: CallContext
    ) -> Answer:
        """Make one attempt to handle or forward the request, using the currently known leader."""
        if self._replicas.leads(target.group):
            return await self._handle_locally(method, request, context)
        if target.any_replica and self._local_partitions.is_in_sync_follower(target.group):
            try:
                return await self._handle_locally(method, request, context)
            except NotReady, NotLeader:
                pass  # this replica is behind, so try the leader
        node = route(
            self._controller.node_id,
            leader=self._leader(target),
            no_forward=target.no_forward,
            forwarded=context.forwarded,
            leaderless=partial(self._no_leader_error, target.group),
        )
        body = request.SerializeToString() if target.amended or data is None else data
        is_blocked = method.produces and self._replicas.has_lost(node, SILENT_AFTER_MS)
        with self._waiting_write(target.group, len(body), f"node {node} is silent") if is_blocked else nullcontext():
            answer = await self._forward_to(node, method, body, context, target.group)
        if method.catches_up:
            await self._controller.catch_up(min(CATCH_UP_MS, context.remaining_ms // 2))
        return answer

    async def _handle_as_topic_reader(self, entry: MethodHandler, request: Any, context: CallContext) -> Message:
        topic = request.topic
        self.readers.note_reader_joined(topic)
        try:
            answer: Message = await entry.handler(request, context)
        finally:
            self.readers.note_reader_left(topic)
        return answer

    def _handle_locally(self, method: AnyMethod, request: Message, context: CallContext) -> Awaitable[Message]:
        entry = self.methods[method.path]
        answer = (
            self._handle_as_topic_reader(entry, request, context)
            if method.uses_topic
            else entry.handler(request, context)
        )
        if self.authorizer is None or not self.authorizer.filters_responses(method):
            return answer
        return self.authorizer.filter_response(method, request, context.caller, answer)

    async def _forward_to(
        self, node: NodeId, method: AnyMethod, body: bytes, context: CallContext, group: GroupId | None = None
    ) -> bytes:
        def forward(path: str, request: bytes) -> Awaitable[bytes]:
            return self._forwarder(node, path, request, context.cap_to_remaining(context.remaining_ms), context.caller)

        try:
            if method.fetches:
                return await self._forwarded_responses.receive((method.path, group), forward, method, body)
            return await forward(method.path, body)
        except RaftmqError as error:
            if method.reads:
                error.outcome = Outcome.NOT_APPLIED
            raise

    def _voters(self, group: GroupId) -> list[NodeId]:
        if (held := self._replicas.group(group)) is not None:
            return [voter.node for voter in held.voters()]
        topic_and_partition = self._controller.image.partition(group)
        return [] if topic_and_partition is None else [voter.node for voter in topic_and_partition[1].replicas]

    def has_lost_quorum(self, group: GroupId) -> bool:
        """Return whether this node has not heard a majority of `group` for longer than an election takes."""
        has_lost = self._replicas.has_lost
        return bool(nodes_missing_for_quorum(self._voters(group), lambda node: has_lost(node, SILENT_AFTER_MS)))

    def _no_leader_error(self, group: GroupId) -> NoLeader:
        """Return the error that explains why the Raft group `group` has no leader, as far as this node can tell."""
        topic_and_partition = self._controller.image.partition(group)
        what = "the controller" if group == CONTROLLER_GROUP else "the partition"
        what = (
            what if topic_and_partition is None else f"{topic_and_partition[0].name}/{topic_and_partition[1].partition}"
        )
        return no_leader_error(what, self._voters(group), self._controller.node_silence_ms)

    def _leader(self, target: LeaderTarget) -> tuple[NodeId, Term] | None:
        if target.group == CONTROLLER_GROUP:
            return self._controller.controller()
        return self._replicas.leader_of(target.group)

    # -- authorization and routing -----------------------------------------------------------------------------------

    def set_admission_policy(self, admission: Admission) -> None:
        """Set the policy that decides which callers this node serves and what they may do. Call this before serving."""
        self._admission = admission
        self.authorizer = admission.authorizer

    def set_locked(self, is_locked: bool) -> None:
        """See ``Admission.set_locked``."""
        self._admission.set_locked(is_locked)

    def topic_name(self, topic_id: int) -> str:
        """Return the name of a topic, or the empty string if this node knows none with this id."""
        return self._controller.image.topic_names.get(topic_id, "")

    def is_admitted(self, caller: Caller) -> bool:
        """Return whether `caller` may call methods other than login. Check this before any costly work on a request."""
        return self._admission.is_admitted(caller)

    def visibility_filter(self, caller: Caller) -> Sees:
        """Return a predicate for the resources that `caller` may see.

        Counts and messages that name resources must apply it.
        """
        return allow_everything if self.authorizer is None else self.authorizer.visibility_filter(caller)

    def may_open_stream(self, method: AnyRpc, caller: Caller) -> bool:
        """Return whether `caller` is authorized to use the streaming `method` on at least one resource."""
        return self._admission.may_open_stream(method, caller)

    @property
    def has_access_checks(self) -> bool:
        """Whether ``check`` has any effect, and so is worth building a request for."""
        return self._admission.check is not None

    def check(self, method: AnyRpc, request: Message | None, caller: Caller) -> None:
        """Authorize `caller` for `method` without calling it. Raises an error if the call would be denied."""
        if self._admission.check is not None:
            self._admission.check(method, request, caller)

    def dry_run_acl(self, method: AnyRpc, caller: Caller) -> None:
        """Record the permissions that `caller` would lack if ACLs were enforced, for a method that names no
        resources.
        """
        if self.authorizer is None:
            self.check(method, None, caller)

    def find[RequestT: Message](
        self, method: Method[RequestT, Any], request: RequestT, context: CallContext
    ) -> Responders:
        """Authorize `request`, run the validation that needs no leader, and return where to route it.

        Raises RaftmqError.

        Every request passes through here first, whether it comes from a client, another node, a stream or this node
        itself. Checks of the caller, the method and the names in the request belong here, before the names are looked
        up.
        """
        self.check(method, request, context.caller)
        return self._route_request(method, request)

    def _route_request[RequestT: Message](self, method: Method[RequestT, Any], request: RequestT) -> Responders:
        target = self.methods[method.path].target
        return None if target is None else target(request)

    async def target[RequestT: Message](
        self, method: Method[RequestT, Any], request: RequestT, context: CallContext
    ) -> Responders:
        """Authorize `request` and return where to route it. Wait briefly for an unknown topic or queue group,
        which another node may have just created.
        """
        retry: LeaderRetry | None = None
        allowed = False
        while True:
            try:
                if not allowed:
                    self.check(method, request, context.caller)
                    allowed = True
                return self._route_request(method, request)
            except (UnknownTopic, UnknownQueueGroup) as error:
                if not allowed or self._replicas.leads(CONTROLLER_GROUP):
                    raise
                retry = retry or self.new_leader_retry(context)
                await retry.back_off_or_raise(error, UNKNOWN_NAME_WAIT_MS)
            except NotReady as error:
                if context.forwarded:
                    raise
                retry = retry or self.new_leader_retry(context)
                await retry.back_off_or_raise(error)

    # -- streams -----------------------------------------------------------------------------------------------------

    async def serve_stream(
        self,
        name: str,
        requests: AsyncIterator[bytes],
        send: Send,
        allowance: StreamAllowance,
        caller: Caller,
        *client: Any,
    ) -> None:
        """Serve a stream until it ends.

        `client` has further arguments of `Stream`. Raises only RaftmqError, barring bugs.
        """
        entry = self.streams[name]
        method = entry.method
        if self.authorizer is not None:
            self.authorizer.check_stream(method, caller)
        else:
            self.check(method, None, caller)
        stream = Stream(method, requests, send, allowance, caller, *client)
        self._open[stream] = None
        try:
            serving = entry.handler(self, stream)
            await (
                serving
                if self.authorizer is None
                else self.authorizer.serve_stream_while_allowed(method, caller, serving)
            )
        finally:
            del self._open[stream]
            stream.close()

    @property
    def open_streams(self) -> int:
        return len(self._open)

    async def watch_stream_sessions(self) -> None:
        """Close the streams of callers whose session is no longer valid. This runs until it is cancelled.

        A session ends when it expires, when its user is deleted, or when the user's password changes.
        """
        while True:
            await sleep_until_aligned(CALLERS_CHECKED_EVERY_S)
            for stream in tuple(self._open):
                try:
                    await stream.check_caller()
                except Unauthenticated as error:
                    stream.end(error)
                except RaftmqError:
                    pass  # the session cannot be checked now; retry at the next check

    def end_streams(self) -> None:
        """End all streams at shutdown, letting each finish its in-flight requests."""
        for stream in self._open:
            stream.end(ShuttingDown("this node is shutting down: connect to another node"))

    # -- stream requests and internal calls --------------------------------------------------------------------------

    async def call[RequestT: Message, ResponseT: Message](
        self,
        method: Method[RequestT, ResponseT],
        request: RequestT,
        context: CallContext,
        on_routed: Callable[[], None] | None = None,
    ) -> ResponseT:
        """Route and handle `request`, and return its response. Raises RaftmqError.

        `on_routed` is called once its destination is known, which may take a wait for metadata.
        """
        answer = await _await_with_deadline(method, context, self._call(method, request, None, context, on_routed))
        return method.response.FromString(answer) if isinstance(answer, bytes) else cast("ResponseT", answer)

    async def answer[RequestT: Message, ResponseT: Message](
        self, method: Method[RequestT, ResponseT], request: RequestT, responders: Responders, context: CallContext
    ) -> ResponseT:
        """Handle or forward a request whose destination, `responders`, has already been determined, and return the
        response.
        """
        answer = await _await_with_deadline(
            method, context, self._handle_or_forward(method, request, None, responders, context)
        )
        return method.response.FromString(answer) if isinstance(answer, bytes) else cast("ResponseT", answer)

    async def fan_out(self, method: AnyMethod, plan: FanOut, context: CallContext) -> Any:
        """Send several requests of one method concurrently and merge the responses. The merge function of `plan`
        decides which errors are raised.
        """
        return await self._fan_out(method, plan, context)

    def begin[RequestT: Message](
        self,
        method: Method[RequestT, Any],
        request: RequestT,
        responders: Responders,
        context: CallContext,
        settle: Respond,
    ) -> bool:
        """Try the fast path for a request that this node handles as the leader, which avoids creating an asyncio task.
        On completion, the callback `settle` receives a function that builds the response.

        Returns False if this node cannot handle it that way; call ``answer`` then. Raises RaftmqError.
        """
        begin = self.methods[method.path].begin
        if begin is None or not isinstance(responders, LeaderTarget) or not self._replicas.leads(responders.group):
            return False
        if self.authorizer is not None:
            settle = with_redaction(settle, self.visibility_filter(context.caller))
        return begin(request, context.with_time_limit(responders.limit_ms), settle)

    def begin_append(self, append: CheckedAppend, caller: Caller, done: Done) -> bool:
        """Authorize `append` as a Produce request, and start it if this node leads the partition and need not wait.

        Returns False otherwise; make a Produce call then. Raises RaftmqError.
        """
        if self.has_access_checks:
            self.check(rpc_methods.PRODUCE, append.for_authorization(), caller)
        return self._begin_append(append, done)

    def new_leader_retry(self, context: CallContext) -> LeaderRetry:
        return LeaderRetry(context, self._rng)


async def _record_activity(
    method: AnyMethod, request: Message, answer: Awaitable[Answer], activity: ClientActivity
) -> Answer:
    """Await `answer`, and record the call in the activity of the client's connection."""
    source = activity.begin(request)
    try:
        response = await answer
        if method.response in DELIVERING:
            parsed = method.response.FromString(response) if isinstance(response, bytes) else response
            activity.note_response(source, parsed)
        return response
    finally:
        activity.end(source)


async def _await_with_deadline(method: AnyMethod, context: CallContext, answer: Awaitable[Answer]) -> Answer:
    """Await `answer`, raising DeadlineExceeded if it overruns the deadline."""
    try:
        async with asyncio.timeout_at(context.deadline + BACKSTOP_MS / 1000) as backstop:
            return await answer
    except TimeoutError:
        if not backstop.expired():
            raise
        outcome = Outcome.NOT_APPLIED if method.reads else Outcome.UNKNOWN
        raise DeadlineExceeded("the call did not complete before its deadline", outcome=outcome) from None
