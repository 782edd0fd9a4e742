"""Authorization: the ACL checks for each method and for the resources that its request names.

``NEEDS`` has a row for every method, and a test compares the rows with the services. A method without a row is denied
to everyone except the cluster itself. Checks use only names and never look the resources up, so a resource that the
caller may not describe gets the same error as a missing one, with the same response time.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from operator import attrgetter
from typing import Any, TypeVar

from raftmq.common.auth.acl_rules import BASIC_RESOURCES, Operation, Resource
from raftmq.common.auth.audit import AuditEvent, AuditLog
from raftmq.common.auth.permissions import Permissions, Sees, everything
from raftmq.common.auth.principals import NO_USER_IN_CERTIFICATE, Caller, CallerKind
from raftmq.common.auth.producer_id_ownership import ProducerOwners
from raftmq.common.frozen_dataclass import frozen
from raftmq.core.metadata.image import MetadataImage
from raftmq.errors import (
    InvalidArgument,
    NotFound,
    PermissionDenied,
    QueueFull,
    RaftmqError,
    Unauthenticated,
    UnknownExchange,
    UnknownGroup,
    UnknownQueueGroup,
    UnknownTopic,
)
from raftmq.node.broker.security import binding_permissions, destructive_requests
from raftmq.node.broker.security.redaction import redacted, retell_results
from raftmq.v1.access_pb2 import CreateAccessKeyResponse

T = TypeVar("T")
EVERY_NAME = "*"
NAMES_MAX = 10_000
"""Maximum number of names in one request field. No method accepts more, and checking more would block other calls."""
NAME_SHOWN = 100
"""Maximum number of characters of a requested name that an error message quotes."""


@frozen
class Need:
    """A permission that a method requires: an operation on a resource that the request names."""

    operation: Operation
    resource: Resource
    field: str = ""
    """The path of the resource names in the request, such as "topic", "topics[]" or "offsets[].topic". "*" requires the
    operation on all names, and the path is empty for the cluster. An empty name needs no permission: the method either
    rejects it, or takes it to mean all and omits what the caller may not describe.
    """
    missing: type[NotFound] | None = None
    """The method's error for a missing resource, or None if the method creates the resource."""
    unless: Callable[[Any, Caller, MetadataImage], bool] | None = None
    """Returns True if this request is exempt, given the caller and the current metadata."""
    purpose: str = ""
    """Why the permission is needed, if the method's name does not make that clear."""


READ, WRITE, CREATE, ALTER, DELETE, DESCRIBE = Operation
TOPIC, GROUP, EXCHANGE, CLUSTER = BASIC_RESOURCES

ANYBODY = None
"""Marks a method that unauthenticated callers may use."""
SIGNED_IN: tuple[Need, ...] = ()


def _is_of_one_group(request: Any, caller: Caller, image: MetadataImage) -> bool:
    """Return whether a request affects only one work queue (queue group), and leaves the message in the log for the
    topic's other readers.
    """
    return bool(request.group) and destructive_requests.passes_nothing_over(request, caller, image)


def _is_unforced(request: Any, _caller: Caller, _image: MetadataImage) -> bool:
    return not request.force


def _relabels(request: Any, _caller: Caller, _image: MetadataImage) -> bool:
    return bool(request.HasField("replaced_label"))


def _has_no_groups(request: Any, _caller: Caller, _image: MetadataImage) -> bool:
    return not request.queue_groups


def _omits_verifiers(request: Any, _caller: Caller, _image: MetadataImage) -> bool:
    return not request.include_verifiers


def _is_about_caller(request: Any, caller: Caller, _image: MetadataImage) -> bool:
    return bool(request.user == caller.name)


def _names_a_resource(request: Any, _caller: Caller, _image: MetadataImage) -> bool:
    """Return whether the request refers to a named resource, which has its own ACLs."""
    return request.WhichOneof("subject") in ("partition", "group", "queue")


def _is_own_password(request: Any, caller: Caller, _image: MetadataImage) -> bool:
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


def _topic(operation: Operation, field: str = "topic") -> Need:
    return Need(operation, TOPIC, field, UnknownTopic)


def _removal(unless: Callable[[Any, Caller, MetadataImage], bool], field: str = "topic") -> Need:
    """Build the requirement that a request has DELETE permission on its topic. The predicate `unless` waives it for
    requests that remove no records.
    """
    return Need(DELETE, TOPIC, field, UnknownTopic, unless, "this request would remove records")


def _exchange(operation: Operation, field: str = "exchange") -> Need:
    return Need(operation, EXCHANGE, field, UnknownExchange)


def _binding(*needs: Need) -> tuple[Need, ...]:
    """Return the required permissions `needs`, waived for a caller that has BINDING ACL rules for both the source and
    the destination of the binding.
    """
    return tuple(replace(need, unless=binding_permissions.may_bind) for need in needs)


_SEE_CLUSTER = (Need(DESCRIBE, CLUSTER),)
_OPERATE = (Need(ALTER, CLUSTER),)
_ADMINISTER = (Need(WRITE, CLUSTER),)
"""Changing users and rules lets a caller become anyone, and backups hold all records and password verifiers."""
_WORK = (Need(READ, GROUP, "group", UnknownQueueGroup), _topic(READ))
_ALTER_QUEUE = (Need(ALTER, GROUP, "group", UnknownQueueGroup), _topic(DESCRIBE))
"""Queue groups of different topics may share a name, so changing one also needs access to its topic."""
_COPY_QUEUE = (
    _topic(WRITE),
    _topic(ALTER),
    Need(ALTER, GROUP, "group", UnknownQueueGroup),
    _removal(destructive_requests.passes_nothing_over),
)

NEEDS: Mapping[str, tuple[Need, ...] | None] = {
    "Broker.Produce": (_topic(WRITE),),
    "Broker.ProduceStream": SIGNED_IN,  # each message is a Produce
    "Broker.Fetch": (_topic(READ),),
    "Broker.Subscribe": SIGNED_IN,  # it fetches
    "Broker.ListOffsets": (_topic(DESCRIBE),),
    "Broker.DescribeProducers": (_topic(DESCRIBE),),
    "Broker.InitProducer": SIGNED_IN,
    "Broker.GetMetadata": SIGNED_IN,
    "Broker.GetServerInfo": SIGNED_IN,
    # Its queue groups need what SetGroup needs, except DELETE: the creator of a topic decides its retention.
    "Admin.CreateTopic": (
        Need(CREATE, TOPIC, "name"), Need(ALTER, GROUP, "queue_groups[].name"),
        Need(READ, TOPIC, "name", unless=_has_no_groups), _topic(WRITE, "queue_groups[].settings.dead_letter_topic"),
        Need(WRITE, EXCHANGE, "queue_groups[].settings.dead_letter_exchange"),
        Need(DELETE, TOPIC, "name", unless=destructive_requests.creates_what_stays,
             purpose="it would be deleted when unused"),
    ),
    "Admin.CreateTopics": SIGNED_IN,  # each topic is a CreateTopic
    "Admin.AlterTopic": (_topic(ALTER, "name"), _removal(destructive_requests.alters_no_retention, "name")),
    "Admin.DeleteTopic": (_topic(DELETE, "name"),),
    "Admin.DeleteRecords": (_topic(DELETE),),
    "Admin.ListTopics": SIGNED_IN,
    "Admin.DescribeTopic": (_topic(DESCRIBE, "name"),),
    # A policy can delete the messages of any queue, or send them to another one.
    "Admin.SetPolicy": _ADMINISTER,
    "Admin.DeletePolicy": _ADMINISTER,
    "Admin.ListPolicies": _SEE_CLUSTER,
    "Admin.SetQuota": _OPERATE,
    "Admin.DeleteQuota": _OPERATE,
    "Admin.ListQuotas": _SEE_CLUSTER,
    "Admin.CreateVirtualHost": _OPERATE,
    "Admin.AlterVirtualHost": _OPERATE,
    "Admin.DeleteVirtualHost": (
        *_OPERATE, Need(WRITE, CLUSTER, unless=_is_unforced, purpose="this request would delete queues and exchanges"),
    ),
    "Admin.ListVirtualHosts": SIGNED_IN,  # it omits those that the caller may not use
    "Cluster.DescribeCluster": _SEE_CLUSTER,
    "Cluster.ListReplicas": _SEE_CLUSTER,
    "Cluster.ListOperations": _SEE_CLUSTER,
    "Cluster.GetOperation": _SEE_CLUSTER,
    "Cluster.TransferLeader": _OPERATE,
    "Cluster.RaiseClusterVersion": _OPERATE,
    "Cluster.AddNode": _OPERATE,
    "Cluster.DrainNode": _OPERATE,
    "Cluster.RemoveNode": _OPERATE,
    "Cluster.MoveReplica": _OPERATE,
    "Cluster.RepairNode": _OPERATE,
    "Cluster.Balance": _OPERATE,
    "Cluster.Recover": _OPERATE,
    "Cluster.CancelOperation": _OPERATE,
    "Exchanges.DeclareExchange": (
        Need(CREATE, EXCHANGE, "name", unless=_relabels), _exchange(WRITE, "alternate_exchange"),
        Need(ALTER, EXCHANGE, "name", UnknownExchange, lambda *asked: not _relabels(*asked)),
    ),
    # With force, it is also unbound from every other exchange of its virtual host.
    "Exchanges.DeleteExchange": (
        _exchange(DELETE, "name"), Need(ALTER, EXCHANGE, EVERY_NAME, unless=binding_permissions.may_unbind_sources),
    ),
    "Exchanges.Bind": _binding(
        _exchange(ALTER), _topic(WRITE, "binding.topic"), _exchange(WRITE, "binding.exchange")
    ),
    "Exchanges.Unbind": _binding(_exchange(ALTER)),
    "Exchanges.ListExchanges": SIGNED_IN,
    "Exchanges.TraceRoute": (_exchange(DESCRIBE),),
    "Exchanges.Publish": (_exchange(WRITE),),  # creating a binding already required WRITE on its topic
    "Queue.Receive": (Need(READ, GROUP, "group"), _topic(READ)),
    "Queue.Work": SIGNED_IN,  # it receives, and each message that settles is a call of its own
    "Queue.Ack": _WORK,
    "Queue.AckAndPublish": (*_WORK, _topic(WRITE)),
    "Queue.Release": _WORK,
    "Queue.Retry": _WORK,
    "Queue.Park": _WORK,
    "Queue.Extend": _WORK,
    "Queue.Peek": _WORK,
    "Queue.FindProcessedKeys": _WORK,
    "Queue.SetGroup": (
        Need(ALTER, GROUP, "group"), _topic(READ), _topic(WRITE, "settings.dead_letter_topic"),
        Need(WRITE, EXCHANGE, "settings.dead_letter_exchange"), _removal(destructive_requests.sets_no_removal),
    ),
    "Queue.DeleteGroup": (Need(DELETE, GROUP, "group", UnknownQueueGroup), _topic(DESCRIBE)),
    "Queue.ListGroups": (_topic(DESCRIBE),),
    "Queue.ListTemporaryQueues": SIGNED_IN,  # each node omits queues that the caller may not see
    "Queue.DescribeGroup": (Need(DESCRIBE, GROUP, "group", UnknownQueueGroup), _topic(DESCRIBE)),
    "Queue.Redrive": _ALTER_QUEUE,
    "Queue.DropParked": (*_ALTER_QUEUE, _removal(destructive_requests.passes_nothing_over)),
    "Queue.Purge": (*_ALTER_QUEUE, _removal(destructive_requests.passes_nothing_over)),
    "Queue.SeekGroup": (*_ALTER_QUEUE, _removal(destructive_requests.passes_nothing_over)),
    "Queue.ResumeGroup": _ALTER_QUEUE,
    "Queue.MoveBack": (*_ALTER_QUEUE, *_WORK),  # and WRITE on the destinations, which it appends to as the caller
    # Without a group, the message is cancelled for all groups. Permission to write includes cancelling.
    "Queue.CancelScheduled": (*_ALTER_QUEUE, Need(WRITE, TOPIC, "topic", UnknownTopic, _is_of_one_group)),
    "Groups.Heartbeat": (Need(READ, GROUP, "group"), _topic(READ, "topics[]")),
    "Groups.Poll": (Need(READ, GROUP, "group", UnknownGroup), _topic(READ, "positions[].topic")),
    "Groups.CommitOffsets": (Need(READ, GROUP, "group"), _topic(READ, "offsets[].topic")),
    "Groups.FetchOffsets": (Need(DESCRIBE, GROUP, "group", UnknownGroup), _topic(DESCRIBE, "topics[].topic")),
    "Groups.ListConsumerGroups": SIGNED_IN,
    "Groups.DescribeConsumerGroup": (Need(DESCRIBE, GROUP, "group", UnknownGroup),),
    "Groups.ResetOffsets": (
        Need(ALTER, GROUP, "group"), _topic(DESCRIBE, "topic.topic"),
        _removal(destructive_requests.resets_nothing_kept, "topic.topic"),
    ),
    "Groups.DeleteOffsets": (
        Need(ALTER, GROUP, "group", UnknownGroup), _topic(DESCRIBE, "topic.topic"),
        _removal(destructive_requests.resets_nothing_kept, "topic.topic"),
    ),
    "Groups.DeleteConsumerGroup": (Need(DELETE, GROUP, "group", UnknownGroup),),
    # A transactional id belongs to its user, like a producer id.
    "Transactions.BeginTransaction": SIGNED_IN,
    "Transactions.EndTransaction": SIGNED_IN,
    "Transactions.Enlist": (_topic(WRITE, "partitions[].topic"), Need(READ, GROUP, "groups[]")),
    "Transactions.ListTransactions": _SEE_CLUSTER,
    "Transactions.DescribeTransaction": _SEE_CLUSTER,
    "Transactions.AbortTransaction": _OPERATE,
    "Access.Login": ANYBODY,
    "Access.Logout": SIGNED_IN,
    "Access.WhoAmI": SIGNED_IN,
    "Access.SetUser": (Need(WRITE, CLUSTER, unless=_is_own_password),),
    "Access.AlterScramCredentials": _ADMINISTER,
    "Access.DeleteUser": _ADMINISTER,
    "Access.ListUsers": (*_SEE_CLUSTER, Need(WRITE, CLUSTER, unless=_omits_verifiers)),
    # Not even for oneself: it would turn a temporary certificate or token into permanent access.
    "Access.CreateAccessKey": _ADMINISTER,
    "Access.DeleteAccessKey": _ADMINISTER,
    "Access.ListAccessKeys": (Need(DESCRIBE, CLUSTER, unless=_is_about_caller),),
    "Monitoring.GetOverview": _SEE_CLUSTER,
    "Monitoring.GetHistory": (
        Need(DESCRIBE, CLUSTER, unless=_names_a_resource),
        Need(DESCRIBE, GROUP, "queue.group", UnknownQueueGroup), _topic(DESCRIBE, "queue.topic"),
    ),
    "Monitoring.ListTopicActivity": SIGNED_IN,
    "Monitoring.ListGroupActivity": SIGNED_IN,
    "Monitoring.ListQueueActivity": SIGNED_IN,
    "Monitoring.Explain": (
        Need(DESCRIBE, CLUSTER, unless=_names_a_resource),
        _topic(DESCRIBE, "partition.topic"), Need(DESCRIBE, GROUP, "group", UnknownGroup),
        Need(DESCRIBE, GROUP, "queue.group", UnknownQueueGroup), _topic(DESCRIBE, "queue.topic"),
    ),
    "Monitoring.TraceRecord": (_topic(READ),),
    "Monitoring.SearchRecords": (_topic(READ),),
    "Monitoring.ScanPartition": (_topic(READ, "search.topic"),),
    "Monitoring.FindKey": SIGNED_IN,  # it searches each topic as the caller
    "Monitoring.ListConcerns": _SEE_CLUSTER,
    "Monitoring.CountDeadLetters": _WORK,
    "Monitoring.ListMessages": _WORK,
    "Monitoring.DescribeSettings": (Need(DESCRIBE, GROUP, "group", UnknownQueueGroup), _topic(DESCRIBE)),
    "Connections.ListConnections": _SEE_CLUSTER,  # and it omits consumers that the caller may not describe
    "Connections.CloseConnection": _OPERATE,
    "Plans.MakePlan": SIGNED_IN,  # and what the calls of the plan need
    "Plans.ApplyPlan": SIGNED_IN,
    # WRITE alone is not enough: a mirrored topic is read-only for its producers.
    "Mirrors.AppendMirrored": (_topic(WRITE), _topic(ALTER)),
    "Mirrors.ReportSource": (
        _topic(WRITE), _topic(ALTER), Need(ALTER, GROUP, "queue_positions[].group", UnknownQueueGroup),
        _removal(destructive_requests.passes_nothing_over),
    ),
    "Mirrors.ListQueuePages": (Need(DESCRIBE, GROUP, "group", UnknownQueueGroup), _topic(DESCRIBE)),
    "Mirrors.ReadQueueRange": _WORK,
    "Mirrors.BeginQueueCopy": _COPY_QUEUE,
    "Mirrors.WriteQueueRange": _COPY_QUEUE,
    "Mirrors.DescribeMirror": (_topic(DESCRIBE),),
    "Mirrors.FenceMirror": (_topic(ALTER),),
    "Mirrors.PromoteTopic": (_topic(ALTER),),
    "Mirrors.DescribeLineage": (_topic(DESCRIBE),),
    # A mirror's reports can then make the topic's queues skip messages.
    "Mirrors.DemoteTopic": (_topic(ALTER), _topic(DELETE)),
    "Mirrors.DemotePartition": (_topic(ALTER),),
    "Mirrors.ReplaceTopic": (_topic(ALTER), _topic(DELETE), _topic(CREATE)),
    "Mirrors.VerifySeals": (_topic(READ),),
    "Mirrors.SignRecords": _ADMINISTER,
    "Backup.GetLogEnd": _ADMINISTER,
    "Backup.ReadLog": _ADMINISTER,
    "Backup.ReadState": _ADMINISTER,
    "Access.AddRules": _ADMINISTER,
    "Access.RemoveRules": _ADMINISTER,
    "Access.ListRules": (Need(DESCRIBE, CLUSTER, unless=_is_about_caller),),
}  # fmt: skip
"""The required permissions by ``Service.Method``, checked in order."""

ITSELF = ""
"""Used in place of a field name when the list element is itself the name."""
LISTS: Mapping[str, Mapping[str, Mapping[str, Resource]]] = {
    "Broker.GetMetadata": {"topics": {"name": TOPIC}},
    "Admin.ListTopics": {"topics": {"name": TOPIC}},
    "Exchanges.ListExchanges": {"exchanges": {"name": EXCHANGE}},
    "Queue.ListGroups": {"groups": {"group": GROUP, "topic": TOPIC}},
    "Groups.ListConsumerGroups": {"groups": {"group": GROUP}, "groups[].topics": {ITSELF: TOPIC}},
    "Groups.DescribeConsumerGroup": {
        "partitions": {"topic": TOPIC}, "members[].topics": {ITSELF: TOPIC},
        "members[].assigned": {"topic": TOPIC}, "members[].revoking": {"topic": TOPIC},
    },
    "Groups.FetchOffsets": {"offsets": {"topic": TOPIC}, "assigned": {"topic": TOPIC}, "in_doubt": {"topic": TOPIC}},
    "Monitoring.ListTopicActivity": {"topics": {"topic": TOPIC}},
    "Monitoring.ListGroupActivity": {"groups": {"group": GROUP}, "groups[].topics": {ITSELF: TOPIC}},
    "Monitoring.ListQueueActivity": {"queues": {"group": GROUP, "topic": TOPIC}},
    "Monitoring.TraceRecord": {"events": {"group": GROUP}},
}  # fmt: skip
"""Methods whose responses omit what the caller may not describe, with their list fields and the resources that each
element names. Code that counts or paginates rows must first filter them with ``Authorizer.sees``.
"""

WAITING = frozenset({"Broker.Fetch", "Queue.Receive", "Groups.Heartbeat", "Groups.Poll"})
"""Long-polling methods, during which the caller's permission may be revoked."""


PRODUCE, INIT_PRODUCER = "/raftmq.v1.Broker/Produce", "/raftmq.v1.Broker/InitProducer"
PUBLISH, ACK_AND_PUBLISH = "/raftmq.v1.Exchanges/Publish", "/raftmq.v1.Queue/AckAndPublish"
TRANSACTIONAL = frozenset(
    {
        PRODUCE, "/raftmq.v1.Groups/CommitOffsets", "/raftmq.v1.Queue/Ack", "/raftmq.v1.Transactions/EndTransaction",
        "/raftmq.v1.Transactions/Enlist",
    }
)  # fmt: skip
"""Methods whose requests have a `transaction` field."""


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
        self._owners = owners
        self.audit = audit
        self.administrative = {full_name(name) for name, needs in NEEDS.items() if _changes(needs)} - {
            full_name("Backup.ReadLog"),  # thousands of calls, each after a GetLogEnd
            full_name("Mirrors.AppendMirrored"),  # a mirror calls these all the time
            full_name("Mirrors.SignRecords"),
            full_name("Mirrors.ReportSource"),
            full_name("Mirrors.BeginQueueCopy"),
            full_name("Mirrors.WriteQueueRange"),
        }
        """Methods whose every call is in the audit log."""
        self._of_access = {name for name in self.administrative if name.startswith(full_name("Access."))}
        self._checks = checks_by_method()
        self._lists = {full_name(name): listed for name, listed in LISTS.items()}
        self._waiting_methods = {full_name(name) for name in WAITING}
        self.special_answers = {
            *self._lists,
            *self._waiting_methods,
            INIT_PRODUCER,
            PRODUCE,
            PUBLISH,
            ACK_AND_PUBLISH,
        }
        """Methods whose responses must go through ``answer``."""
        self._waiting: dict[asyncio.Timeout, Callable[[], None]] = {}
        """The waiting calls, each with the check to repeat when rules change."""

    def check(self, method: str, request: Any, caller: Caller) -> None:
        """Authorize a request. Raises Unauthenticated, PermissionDenied, or the NotFound of a missing resource."""
        if caller.kind is CallerKind.NODE:
            return
        for need, bit, names in self._needed(method, caller):
            for field, name in names(request):
                rights = self.permissions.rights(caller, need.resource, name)
                if not rights & bit and not (need.unless and need.unless(request, caller, self._image())):
                    self._audit_denial(method, caller, "PERMISSION_DENIED", _resource_label(need, name))
                    is_known = bool(rights & DESCRIBE) or self.permissions.has_seen(caller, need.resource, name)
                    raise _denial(caller, need, field, name, is_known=is_known)
        if method == PRODUCE and (producer := request.batch.header.producer_id):
            self.expect_owner(caller, producer, "batch.header.producer_id")
        if method in TRANSACTIONAL and request.HasField("transaction"):
            self.expect_owner(caller, request.transaction.producer_id, "transaction.producer_id")

    def expect_owner(self, caller: Caller, producer_id: int, field: str) -> None:
        """Raise PermissionDenied if the producer, and thus its transactions, belongs to another user."""
        if self._owners is not None and caller.kind is not CallerKind.NODE:
            self._owners.check(caller, producer_id, field)

    async def own(self, caller: Caller, producer_id: int) -> int:
        """Tag a newly allocated producer id, or the first id of a range, as belonging to `caller`, so that other users
        cannot use it. Return the tagged id, which the client must use.
        """
        return (
            producer_id
            if self._owners is None or caller.kind is CallerKind.NODE
            else await self._owners.own(caller, producer_id)
        )

    def check_stream(self, method: str, caller: Caller) -> None:
        """Authorize `caller` to open a stream of `method`. The requests on the stream are authorized separately."""
        try:
            self.check(method, None, caller)
        except RaftmqError as error:
            if method in self.administrative:
                self._note_change(method, None, caller, error.reason)
            raise
        if method in self.administrative:
            self._note_change(method, None, caller, "OK")

    def _needed(self, method: str, caller: Caller) -> list[Check]:
        if method not in self._checks:
            raise PermissionDenied(
                f"access to {method[:NAME_SHOWN]} is denied: this node has no authorization rule for it"
            )
        checks = self._checks[method]
        if checks is None:
            return []
        if caller.kind is not CallerKind.USER:
            self._audit_denial(method, caller, "UNAUTHENTICATED")
            if caller.kind is CallerKind.UNNAMED:
                raise Unauthenticated(NO_USER_IN_CERTIFICATE)
            raise Unauthenticated("this cluster requires authentication: sign in, or present a client certificate")
        return checks

    # -- the audit log -----------------------------------------------------------------------------------------------

    def _audit_denial(self, method: str, caller: Caller, reason: str, *resources: str) -> None:
        if self.audit is not None and method not in self.administrative:
            self.audit.refused(AuditEvent(caller, _short(method), resources, reason))

    def notes(self, method: str, *, forwarded: bool) -> bool:
        """Return whether this node writes the call to the audit log.

        Normally the node that the client called writes the entry. Changes to users and rules are also audited where
        they are decided, because the forwarding node may keep no audit log or may not belong to the cluster.
        """
        return method in (self._of_access if forwarded else self.administrative)

    async def noted(self, method: str, request: Any, caller: Caller, answer: Awaitable[T]) -> T:
        """Await the `answer` to an administrative call, and write its outcome to the audit log."""
        try:
            response = await answer
        except RaftmqError as error:
            self._note_change(method, request, caller, error.reason)
            raise
        self._note_change(method, request, caller, "OK", *_keys_changed(method, request, response))
        return response

    def _note_change(self, method: str, request: Any, caller: Caller, outcome: str, *more: str) -> None:
        if self.audit is None or (caller.kind is CallerKind.NODE and method not in self._of_access):
            return
        checks = self._checks[method] or ()
        resources = dict.fromkeys(
            _resource_label(need, name) for need, _, names in checks for _, name in names(request)
        )
        event = AuditEvent(caller, _short(method), (*resources, *more), outcome)
        if outcome in ("PERMISSION_DENIED", "UNAUTHENTICATED"):
            self.audit.refused(event)
        else:
            self.audit.changed(event)

    # -- responses ---------------------------------------------------------------------------------------------------

    async def answer(self, method: str, request: Any, caller: Caller, answer: Awaitable[Any]) -> Any:
        """Await the response to `request`, and filter out the topics, consumer groups and other resources that `caller`
        has no permission to see.

        Raises PermissionDenied if the permission is revoked during the wait.
        """
        if caller.kind is CallerKind.NODE:
            return await answer
        if method in self._waiting_methods:
            return await self._while_allowed(lambda: self.check(method, request, caller), caller, answer)
        try:
            response = await answer
        except QueueFull as error:
            raise redacted(error, self.sees(caller)) from None
        if method == PUBLISH:
            retell_results(response, self.sees(caller))
        if method == INIT_PRODUCER and not request.producer_id:
            response.producer_id = await self.own(caller, response.producer_id)
        if method in self._lists:
            sees = self.sees(caller)
            for path, names in self._lists[method].items():
                _trim(response, path, names, sees)
        return response

    def sees(self, caller: Caller) -> Sees:
        """Return a predicate that says whether `caller` may describe a resource, given its type and name."""
        return everything if caller.kind is CallerKind.NODE else partial(self.permissions.may_describe, caller)

    async def serve_stream(self, method: str, caller: Caller, serving: Awaitable[None]) -> None:
        """Wait for a stream to end. Raises PermissionDenied if the caller loses permission first."""
        await self._while_allowed(lambda: self.check(method, None, caller), caller, serving)

    async def _while_allowed(self, check: Callable[[], None], caller: Caller, answer: Awaitable[T]) -> T:
        try:
            async with asyncio.timeout(None) as waiting:
                self._waiting[waiting] = check
                try:
                    return await answer
                finally:
                    del self._waiting[waiting]
        except TimeoutError:
            if not waiting.expired():
                raise
            raise PermissionDenied(f"{caller} no longer has permission to continue this call") from None

    def rules_changed(self) -> None:
        """Recheck long-running calls after an ACL change, and end those whose callers no longer have permission."""
        for waiting, check in list(self._waiting.items()):
            try:
                check()
            except RaftmqError:
                if not waiting.expired():
                    waiting.reschedule(asyncio.get_running_loop().time())


def _trim(message: Any, path: str, names: Mapping[str, Resource], sees: Sees) -> None:
    """Remove the items of the response's repeated field `path` that name a resource which the caller may not see.

    Items with an empty name are kept.
    """
    field, _, below = path.partition("[].")
    rows = getattr(message, field)
    if below:
        for row in rows:
            _trim(row, below, names, sees)
        return
    kept = [row for row in rows if all(_is_seen(row, name, resource, sees) for name, resource in names.items())]
    if len(kept) < len(rows):
        del rows[:]
        rows.extend(kept)


def _is_seen(row: Any, field: str, resource: Resource, sees: Sees) -> bool:
    name = row if field == ITSELF else getattr(row, field)
    return not name or sees(resource, name)


def _denial(caller: Caller, need: Need, field: str, name: str, *, is_known: bool) -> RaftmqError:
    """Build the error for a denied call. Unless `is_known` is true, the error does not reveal whether `name` exists.

    `is_known` means that the caller is allowed to know whether it exists, or once was.
    """
    resource, shown = need.resource.name.lower(), name[:NAME_SHOWN]
    if need.missing is not None and not is_known:
        return need.missing(f"there is no {resource} {shown!r} that {caller} may see", field=field)
    operation = (need.operation.name or "").lower()
    thing = "the cluster" if need.resource is CLUSTER else f"{resource} {shown!r}"
    return PermissionDenied(
        f"{caller} may not {operation} {thing}" + (f": {need.purpose}" if need.purpose else ""),
        field=field,
        metadata={"operation": operation, "resource": resource, "name": shown},
    )


def _changes(needs: tuple[Need, ...] | None) -> bool:
    """Return whether a method that requires these permissions is administrative: it changes more than records and
    offsets.
    """
    return any(
        need.operation in (CREATE, ALTER, DELETE) or (need.resource is CLUSTER and need.operation is WRITE)
        for need in needs or ()
    )


def _keys_changed(method: str, request: Any, response: Any) -> tuple[str, ...]:
    """Return the access keys that a call changed, for the audit log. `response` is a message or its bytes."""
    if method == full_name("Access.CreateAccessKey"):
        key = (CreateAccessKeyResponse.FromString(response) if isinstance(response, bytes) else response).key
        return f"user {key.user}", f"access key {key.key_id}"
    return (f"access key {request.key_id}",) if method == full_name("Access.DeleteAccessKey") else ()


def _resource_label(need: Need, name: str) -> str:
    return "cluster" if need.resource is CLUSTER else f"{need.resource.name.lower()} {name}"


def full_name(method: str) -> str:
    """Convert ``Service.Method`` to its gRPC path."""
    return f"/raftmq.v1.{method.replace('.', '/')}"


def _short(method: str) -> str:
    return method.removeprefix("/raftmq.v1.").replace("/", ".")


# -- names in requests -------------------------------------------------------------------------------------------------

Names = Callable[[Any], "Iterator[tuple[str, str]] | tuple[tuple[str, str], ...]"]
Check = tuple[Need, int, Names]
"""A required permission, its operation as a bit, and a function that yields a request's (field, name) pairs."""


def checks_by_method() -> dict[str, list[Check] | None]:
    """Return the permissions that each method requires, keyed by gRPC path. None means that anyone may call
    the method.
    """
    return {
        full_name(name): None if needs is None else [(need, need.operation.value, _names(need)) for need in needs]
        for name, needs in NEEDS.items()
    }


def _names(need: Need) -> Names:
    path = need.field
    if not path or path == EVERY_NAME:
        return lambda _request: (("", path),)
    before, is_list, behind = path.partition("[]")
    value = attrgetter(before)
    if not is_list:
        return lambda request: ((path, name),) if (name := value(request)) else ()
    name_in = attrgetter(behind.removeprefix(".")) if behind else str

    def listed(request: Any) -> Iterator[tuple[str, str]]:
        rows = value(request)
        if len(rows) > NAMES_MAX:
            raise InvalidArgument(f"at most {NAMES_MAX} entries are allowed, but got {len(rows)}", field=before)
        for position, row in enumerate(rows):
            name = name_in(row)
            if name:
                yield f"{before}[{position}]{behind}", name

    return listed
