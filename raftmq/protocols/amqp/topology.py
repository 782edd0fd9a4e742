"""Declares, binds and deletes queues and exchanges.

All exchanges, durable or not, are in the cluster's metadata, and so are all bindings except those of transient queues.
A change is confirmed when all reachable nodes know it. Permissions are checked by name before anything is looked up.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import Resource
from raftmq.common.rpc import AnyMethod
from raftmq.common.virtual_hosts import VirtualHost
from raftmq.core.metadata import cross_protocol_queues, streams, virtual_hosts
from raftmq.core.metadata.exchanges import Binding, ExchangeKind, ExchangeRecord, check_binding
from raftmq.core.metadata.feature_gates import DURABLE_AUTO_DELETE, IGNORED_ARGUMENTS
from raftmq.core.metadata.image import TopicRecord
from raftmq.errors import (
    AlreadyExists,
    NotFound,
    RaftmqError,
    Unavailable,
    UnexpectedVersion,
    UnknownBinding,
    UnknownExchange,
    UnknownTopic,
)
from raftmq.node.client_context import binding_to_proto, settings_to_proto
from raftmq.protocols import privileged_calls
from raftmq.protocols.amqp import declarations, permissions
from raftmq.protocols.amqp.declarations import (
    BUILT_IN,
    DEFAULT_EXCHANGE,
    GROUP,
    Declaration,
    exchange_declaration_of,
    parse_stored_declaration,
)
from raftmq.protocols.amqp.durable.durable_queues import effective_declaration
from raftmq.protocols.amqp.match_spellings import all_spellings, with_spelling
from raftmq.protocols.amqp.permissions import Permission
from raftmq.protocols.amqp.queue_registry import CATCH_UP_MS, GENERATED, Queues
from raftmq.protocols.amqp.queues.leased_delivery import LeasedQueue
from raftmq.protocols.amqp.queues.queue_interface import Queue
from raftmq.protocols.amqp.session import AmqpSession
from raftmq.protocols.amqp.shared_state import AmqpContext
from raftmq.protocols.amqp.transient.cluster_registry import TransientQueueDirectory, parse_binding, serialize_binding
from raftmq.protocols.amqp.transient.gossip import DirectoryGossip
from raftmq.protocols.amqp.transient.queue import MemoryQueue
from raftmq.protocols.amqp.transient.remote_client import QueueOperation, RemoteQueue
from raftmq.protocols.amqp.wire.errors import AmqpError, Code, describe_resource, not_found, precondition_failed
from raftmq.protocols.amqp.wire.field_tables import Table
from raftmq.settings import TOPIC_SETTINGS, QueueSettings
from raftmq.v1 import admin_pb2, broker_pb2, exchanges_pb2, queue_pb2

if TYPE_CHECKING:
    from raftmq.protocols.amqp.wire import request_types


type _BindingRequest = (
    "request_types.QueueBind | request_types.QueueUnbind | request_types.ExchangeBind | request_types.ExchangeUnbind"
)
_RESERVED = "amq."


class Topology:
    """Implements the queue and exchange methods. They can raise AmqpError or RaftmqError."""

    def __init__(
        self, context: AmqpContext, directory: TransientQueueDirectory, gossip: DirectoryGossip, queues: Queues
    ) -> None:
        self._implicit_exchange_broker = context.with_node_permissions(privileged_calls.AMQP_IMPLICIT_EXCHANGES)
        self._context = context
        self._cluster = context.cluster
        self._directory = directory
        self._gossip = gossip
        self._queues = queues

    async def wait_for_propagation(self) -> None:
        """Wait until all reachable nodes have the controller's current metadata."""
        await self._cluster.catch_up(CATCH_UP_MS)
        await self._gossip.sync(self._cluster.image.version)
        self._queues.follow_metadata()

    # -- queues ------------------------------------------------------------------------------------------------------

    async def queue(
        self, session: AmqpSession, name: str, permission: Permission | None, *, only_stream: bool = False
    ) -> Queue:
        """Look up an existing queue, and check that the client has `permission` on it. The owner of an exclusive queue
        needs no permission.

        If `permission` is the permission to consume a topic, a missing queue group is created. `only_stream` is for a
        consumer that asks for an offset, which must not remove the messages of a queue instead.
        """
        queue = self._queues.in_memory.get(session.vhost.broker_name(name))
        if permission is not None and (queue is None or queue.owner is not session):
            session.require_permissions(permission)
        if (
            existing_queue := await self._queues.find(session.vhost.broker_name(name))
        ) is None or self._topic_of_deleted_queue(existing_queue.key):
            raise not_found("queue", name, session.vhost)
        if permission is not None and existing_queue.owner is not session:
            session.require_permissions(permission)  # the name may have turned out to be that of a topic
        _check_queue_exclusivity(existing_queue, session)
        self._check_queue_spelling(session, name)
        if only_stream and not existing_queue.declared.is_stream:
            described = describe_resource("queue", name, session.vhost)
            raise precondition_failed(f"invalid arg 'x-stream-offset' for {described}: it was not declared as a stream")
        if permission is not None and permission.method is rpc_methods.RECEIVE:
            await self._make_topic_consumable(session, existing_queue.key)
        return existing_queue

    def _check_queue_spelling(self, session: AmqpSession, name: str) -> None:
        key = session.vhost.broker_name(name)
        if (topic := self._cluster.image.topics.get(key)) is not None:
            declared = parse_stored_declaration(topic.settings.amqp_settings)
        else:
            declared = self._queues.transient_declaration(key)
        _check_spelling("queue", name, declared, session.vhost)

    def _topic_of_deleted_queue(self, key: str) -> TopicRecord | None:
        """Return the topic `key` if it still exists although the AMQP queue that it stored was deleted, and otherwise
        None.
        """
        topic = self._cluster.image.topics.get(key)
        return topic if topic is not None and cross_protocol_queues.was_deleted(topic, GROUP) else None

    def _topic_without_queue_group(self, key: str) -> TopicRecord | None:
        """Return the topic `key` if it lacks the queue group that its AMQP consumers need. A stream needs none."""
        topic = None if self._context.node.find_queue_group(key, GROUP) else self._cluster.image.topics.get(key)
        return None if topic is None or streams.is_stream(topic.settings) else topic

    def _undeclared_topic(self, key: str) -> TopicRecord | None:
        """Return the topic `key` if AMQP clients have neither declared nor consumed it, or have deleted their queue."""
        topic = self._topic_without_queue_group(key)
        return topic if topic is not None and parse_stored_declaration(topic.settings.amqp_settings) is None else None

    async def declare_queue(self, session: AmqpSession, wanted: Declaration) -> Queue:
        wanted = wanted.for_cluster_version(self._cluster.image.cluster_version)
        is_named = bool(wanted.name)
        if not is_named:
            wanted = replace(wanted, name=self._queues.generate_name(GENERATED))
        key = session.vhost.broker_name(wanted.name)
        while True:
            queue = await self._queues.find(key, is_expected=False) if session.may_see(Resource.TOPIC, key) else None
            if queue is not None and wanted.is_stream and (topic := self._undeclared_topic(key)) is not None:
                await self._adopt_topic_as_stream(session, topic, wanted)
                continue
            if queue is not None and (topic := self._topic_of_deleted_queue(key)) is not None:
                await self._recreate_deleted_queue(
                    session, topic, await self._with_default_queue_type(session.vhost, wanted)
                )
                continue
            if queue is not None:
                _check_queue_exclusivity(queue, session, wanted)
                self._check_queue_spelling(session, wanted.name)
                declarations.require_equivalent(queue.declared, wanted, session.vhost)
                await self._create_queue_group_early(session, key)
                return queue
            if is_named and wanted.name.startswith(_RESERVED):
                raise AmqpError(Code.ACCESS_REFUSED, f"queue name '{wanted.name}' contains reserved prefix 'amq.*'")
            is_stored = self._is_stored_at_once(wanted, is_named=is_named)
            await session.require_and_audit_denial(*_permissions_to_declare(key, wanted, is_stored=is_stored))
            if not is_named:
                session.require_any_permission()
            if is_stored:
                await self._create_topic(session, key, await self._with_default_queue_type(session.vhost, wanted))
            elif key not in self._queues.in_memory:
                created = self._queues.add(key, wanted, session if wanted.exclusive else None)
                if await self._queues.claim_name(created):
                    return created
                await asyncio.sleep(random.uniform(0.005, 0.05))  # a competing node may withdraw too

    def _is_stored_at_once(self, wanted: Declaration, *, is_named: bool) -> bool:
        if wanted.auto_delete and self._cluster.image.cluster_version < DURABLE_AUTO_DELETE:
            return False
        return wanted.is_durable and not (wanted.is_stored_on_demand and is_named)

    async def _with_default_queue_type(self, vhost: VirtualHost, wanted: Declaration) -> Declaration:
        """Apply the default queue type, which may just have been set through another node."""
        if "x-queue-type" not in wanted.arguments:
            await self._cluster.catch_up(CATCH_UP_MS)
        return declarations.with_default_queue_type(
            wanted, virtual_hosts.default_queue_type(self._cluster.image, vhost)
        )

    async def _create_topic(self, session: AmqpSession, key: str, wanted: Declaration) -> None:
        request = create_topic_request(key, wanted)
        with suppress(AlreadyExists):  # then it is compared with what was declared
            await session.with_node_permissions(privileged_calls.AMQP_DECLARE_QUEUE).change(
                rpc_methods.CREATE_TOPIC, request
            )
        await self.wait_for_propagation()

    async def _create_queue_group_early(self, session: AmqpSession, key: str) -> None:
        """Create a topic's AMQP work queue (queue group "amqp") now, instead of when the first AMQP consumer arrives.
        This is needed if the topic could otherwise delete messages once consumers of other protocols have acknowledged
        them.

        A user who may not consume the queue has no use for a group, and must not make the log grow with one.
        """
        topic = self._topic_without_queue_group(key)
        if topic is not None and cross_protocol_queues.needs_eager_queue_group(self._cluster.image, topic):
            permission = permissions.to_read(key)
            if session.may(permission.method, permission.request):
                await self._make_topic_consumable(session, key)

    async def _make_topic_consumable(self, session: AmqpSession, key: str) -> None:
        """Make an existing topic consumable as an AMQP queue, by creating its work queue (queue group) "amqp"."""
        if self._topic_without_queue_group(key) is None:
            return
        await self._cluster.catch_up(CATCH_UP_MS)
        if (topic := self._topic_without_queue_group(key)) is not None and not self._topic_of_deleted_queue(key):
            await self._set_queue_group(session, topic, effective_declaration(topic).original)
            await self.wait_for_propagation()

    async def _set_queue_group(self, session: AmqpSession, topic: TopicRecord, declared: Declaration) -> None:
        is_own = cross_protocol_queues.was_created_by(topic, GROUP)
        wanted = declarations.to_queue_group_settings(declared, session.vhost) if is_own else QueueSettings()
        image = self._cluster.image
        settings = cross_protocol_queues.settings_for_existing_topic(image, topic, GROUP, wanted)
        request = queue_pb2.SetGroupRequest(topic=topic.name, group=GROUP, settings=settings_to_proto(settings))
        await session.with_node_permissions(privileged_calls.AMQP_DECLARE_QUEUE).change(rpc_methods.SET_GROUP, request)

    async def _recreate_deleted_queue(self, session: AmqpSession, topic: TopicRecord, wanted: Declaration) -> None:
        """Recreate a deleted AMQP queue whose underlying topic still exists.

        The tombstone is removed last. Until then the queue does not exist for clients, so no publish is confirmed
        before each partition knows where the new group starts, and an interrupted declaration is simply repeated.
        """
        is_own = cross_protocol_queues.was_created_by(topic, GROUP)
        auto_delete = is_own and wanted.auto_delete and self._cluster.image.cluster_version >= DURABLE_AUTO_DELETE
        possible = Declaration(wanted.name, auto_delete=auto_delete, arguments=wanted.arguments if is_own else {})
        declarations.require_equivalent(possible, wanted, session.vhost)
        await session.require_and_audit_denial(*_permissions_to_declare(topic.name, wanted))
        is_claimed = cross_protocol_queues.is_claimed_by_others(self._cluster.image, topic, GROUP)
        if "x-expires" in wanted.arguments and is_claimed:
            queue = describe_resource("queue", wanted.name, session.vhost)
            raise precondition_failed(f"invalid arg 'x-expires' for {queue}: other protocols use this queue")
        elevated = session.with_node_permissions(privileged_calls.AMQP_DECLARE_QUEUE)
        await self._set_queue_group(session, topic, wanted)
        await self.wait_for_propagation()
        await elevated.change(rpc_methods.DESCRIBE_GROUP, queue_pb2.DescribeGroupRequest(topic=topic.name, group=GROUP))
        request = admin_pb2.AlterTopicRequest(
            name=topic.name, amqp_settings=wanted.label if is_own else "", expected_version=topic.version
        )
        if life_ms := wanted.arguments.get("x-expires"):
            request.unused.FromMilliseconds(life_ms)
        with suppress(UnexpectedVersion):  # the caller checks the topic again
            await elevated.change(rpc_methods.ALTER_TOPIC, request)
        await self.wait_for_propagation()

    async def _adopt_topic_as_stream(self, session: AmqpSession, topic: TopicRecord, wanted: Declaration) -> None:
        """Make an existing topic a stream.

        If the topic was created for a deleted AMQP queue or stream, the new one starts empty and sets the retention.
        Any other topic only gets a label, so the arguments must agree with its retention.
        """
        await session.require_and_audit_denial(*_permissions_to_declare(topic.name, wanted))
        rejection = (
            f"cannot declare {describe_resource('stream', wanted.name, session.vhost)}: a topic has this name, and"
        )
        if cross_protocol_queues.needs_eager_queue_group(self._cluster.image, topic):
            raise precondition_failed(f"{rejection} its records are removed when they are acknowledged")
        elevated = session.with_node_permissions(privileged_calls.AMQP_DECLARE_QUEUE)
        request = admin_pb2.AlterTopicRequest(name=topic.name, expected_version=topic.version)
        if cross_protocol_queues.is_amqp_leftover_topic(topic):
            listing = broker_pb2.ListOffsetsRequest(topic=topic.name, topic_id=topic.topic_id, partitions=[0])
            (offsets,) = (await elevated.change(rpc_methods.LIST_OFFSETS, listing)).partitions
            request.amqp_settings = replace(wanted, first_offset=offsets.high_watermark).label
            TOPIC_SETTINGS.write({"retention_ms": 0, "retention_bytes": 0} | wanted.retention, request)
        elif any(getattr(topic.settings, name) != limit for name, limit in wanted.retention.items()):
            raise precondition_failed(f"{rejection} its retention differs from x-max-age or x-max-length-bytes")
        else:
            request.amqp_settings = replace(wanted, is_adopted=True).label
        with suppress(UnexpectedVersion):  # the caller checks the topic again
            await elevated.change(rpc_methods.ALTER_TOPIC, request)
        await self.wait_for_propagation()

    async def purge_queue(self, session: AmqpSession, name: str) -> int:
        """Remove the messages that are ready for AMQP consumers, and return their number."""
        queue = await self.queue(session, name, permissions.to_delete(session.vhost.broker_name(name)))
        if queue.key not in self._cluster.image.topics or queue.declared.is_stream:
            return await queue.purge()
        permission = permissions.to_purge(queue.key)
        await session.require_and_audit_denial(permission)
        topic = self._topic_without_queue_group(queue.key)
        if topic is not None and cross_protocol_queues.is_claimed_by_others(self._cluster.image, topic, GROUP):
            described = describe_resource("queue", name, session.vhost)
            raise precondition_failed(f"cannot purge {described}: only clients of other protocols consume it")
        await self._make_topic_consumable(session, queue.key)
        return await session.with_audit(permission.method, permission.request, queue.purge())

    async def delete_queue(self, session: AmqpSession, name: str, *, if_unused: bool, if_empty: bool) -> int:
        """Delete a queue, and return its message count. Deleting a missing queue succeeds.

        The conditions and the count concern only AMQP consumers, because the controller keeps what others need.
        """
        key = session.vhost.broker_name(name)
        memory_queue = self._queues.in_memory.get(key)
        if memory_queue is None or memory_queue.owner is not session:
            await session.require_and_audit_denial(permissions.to_delete(key))
        if (queue := await self._queues.find(key)) is None:
            return 0
        if self._topic_of_deleted_queue(key) and self._topic_without_queue_group(key):
            return 0
        _check_queue_exclusivity(queue, session)
        self._check_queue_spelling(session, name)
        left = 0
        with suppress(NotFound):
            left = await queue.count()
            if if_unused and self._queues.consumers(key):
                raise precondition_failed(f"{describe_resource('queue', name, session.vhost)} in use")
            if if_empty and left:
                raise precondition_failed(f"{describe_resource('queue', name, session.vhost)} not empty")
            await self._delete_existing_queue(session, queue)
        return left

    async def _delete_existing_queue(self, session: AmqpSession, queue: Queue) -> None:
        if isinstance(queue, MemoryQueue):
            await self._queues.delete(queue)
        elif (remote := _as_remote_queue(queue)) is not None:
            await remote.call(QueueOperation.DELETE)
        else:
            sources = self.source_exchanges(topic=queue.key)
            request = admin_pb2.DeleteTopicRequest(name=queue.key, protocol=GROUP)
            if (topic := self._cluster.image.topics.get(queue.key)) is not None:
                request.topic_id = topic.topic_id  # this node may not know yet that the queue was replaced
            with suppress(UnknownTopic):
                await session.change(rpc_methods.DELETE_TOPIC, request)
            await self.wait_for_propagation()
            await self.delete_unbound_exchanges(sources)

    async def store_queues(self, keys: Iterable[str]) -> None:
        """Give the durable queues among `keys` that are still in a node's memory their topics.

        That node does the work, so that the messages that it holds are stored before any that follow this call.
        """
        for key in keys:
            queue = self._queues.target(key) if self._queues.is_unstored(key) else None
            if isinstance(queue, MemoryQueue):
                await self.store_local_queue(queue)
            elif isinstance(queue, RemoteQueue):
                await queue.flush()
                with suppress(NotFound):  # it has just been stored, or deleted
                    await queue.call(QueueOperation.STORE)
                if not await self._cluster.catch_up(CATCH_UP_MS) and self._queues.is_unstored(key):
                    raise Unavailable("this node cannot reach the controller leader")
                self._queues.follow_metadata()

    async def store_local_queue(self, queue: MemoryQueue) -> None:
        """Create the topic and bindings of a durable queue of this node. ``Queues`` then hands the queue over to it."""
        broker = self._context.with_node_permissions(privileged_calls.AMQP_STORE_QUEUE)
        bindings = [parse_binding(text, queue.key) for text in queue.bindings]
        request = create_topic_request(queue.key, queue.declared.original)
        async with queue.storing:
            if queue.is_gone and queue.successor is None:
                return
            with suppress(AlreadyExists):
                await broker.call(rpc_methods.CREATE_TOPIC, request, retry=True)
            for exchange, binding in bindings:
                with suppress(UnknownExchange):
                    bind = exchanges_pb2.BindRequest(exchange=exchange, binding=binding_to_proto(binding), brief=True)
                    await broker.call(rpc_methods.BIND, bind, retry=True)
            await self.wait_for_propagation()
        if (successor := queue.successor) is not None:
            await successor.flush()
        elif not queue.is_gone:
            raise Unavailable("this node cannot reach the controller leader")

    # -- exchanges ---------------------------------------------------------------------------------------------------

    async def _find_exchange(self, key: str) -> ExchangeRecord | None:
        if key not in self._cluster.image.exchanges:
            await self._cluster.catch_up(CATCH_UP_MS)
        return self._cluster.image.exchanges.get(key)

    async def _require_exchange(self, vhost: VirtualHost, name: str) -> ExchangeRecord:
        """Return an existing exchange. RabbitMQ's built-in exchanges are created on first use."""
        _reject_default_exchange(name)
        key = vhost.broker_name(name)
        exchange = await self._find_exchange(key)
        if exchange is None and name in BUILT_IN:
            await self._implicit_exchange_broker.call(
                rpc_methods.DECLARE_EXCHANGE, _declare_exchange_request(key, Declaration(name, type=BUILT_IN[name]))
            )
            await self.wait_for_propagation()
            exchange = await self._find_exchange(key)
        if exchange is None:
            raise not_found("exchange", name, vhost)
        _check_spelling("exchange", name, parse_stored_declaration(exchange.label), vhost)
        return exchange

    async def require_exchange(self, session: AmqpSession, name: str) -> None:
        session.authorize(
            rpc_methods.TRACE_ROUTE, exchanges_pb2.TraceRouteRequest(exchange=session.vhost.broker_name(name))
        )
        if name not in BUILT_IN:
            await self._require_exchange(session.vhost, name)

    async def declare_exchange(self, session: AmqpSession, wanted: Declaration) -> None:
        _reject_default_exchange(wanted.name)
        key = session.vhost.broker_name(wanted.name)
        exchanges = self._cluster.image.exchanges
        if wanted.name in BUILT_IN:
            declarations.require_equivalent(Declaration(wanted.name, type=BUILT_IN[wanted.name]), wanted, session.vhost)
            return
        if key not in exchanges or not session.may_see(Resource.EXCHANGE, key):
            if wanted.name.startswith(_RESERVED):
                raise AmqpError(Code.ACCESS_REFUSED, f"exchange name '{wanted.name}' contains reserved prefix 'amq.*'")
            request = _declare_exchange_request(key, wanted.for_cluster_version(self._cluster.image.cluster_version))
            alternate = session.vhost.broker_name(wanted.arguments.get("alternate-exchange", ""))
            await session.require_and_audit_denial(
                Permission(rpc_methods.DECLARE_EXCHANGE, request), permissions.to_publish(alternate)
            )
            request.alternate_exchange = alternate if alternate in exchanges and alternate != key else ""
            with suppress(AlreadyExists):
                await session.change(rpc_methods.DECLARE_EXCHANGE, request)
            await self.wait_for_propagation()
        present = await self._require_exchange(session.vhost, wanted.name)
        existing = exchange_declaration_of(present)
        if (
            parse_stored_declaration(present.label) is None
        ):  # it was created through another protocol, so only its type is compared
            existing = replace(wanted, type=existing.type)
        declarations.require_equivalent(existing, wanted, session.vhost)

    async def delete_exchange(self, session: AmqpSession, name: str, *, if_unused: bool) -> None:
        _reject_default_exchange(name)
        if name.startswith(_RESERVED):
            raise AmqpError(
                Code.ACCESS_REFUSED,
                f"deletion of system {describe_resource('exchange', name, session.vhost)} not allowed",
            )
        request = exchanges_pb2.DeleteExchangeRequest(name=session.vhost.broker_name(name))
        await session.require_and_audit_denial(Permission(rpc_methods.DELETE_EXCHANGE, request))
        if (exchange := await self._find_exchange(request.name)) is None:
            return
        _check_spelling("exchange", name, parse_stored_declaration(exchange.label), session.vhost)
        if if_unused and self._has_bindings(exchange):
            raise precondition_failed(f"{describe_resource('exchange', name, session.vhost)} in use")
        request.force = ("", exchange.name) in self._cluster.image.ways
        sources = self.source_exchanges(exchange=exchange.name)
        with suppress(UnknownExchange):
            await session.change(rpc_methods.DELETE_EXCHANGE, request)
        await self.wait_for_propagation()
        await self.delete_unbound_exchanges(sources)

    def _has_bindings(self, exchange: ExchangeRecord) -> bool:
        return bool(exchange.bindings) or self._directory.has_bindings(exchange.name)

    def source_exchanges(self, topic: str = "", exchange: str = "") -> list[str]:
        """Return the exchanges that have a binding to this topic or exchange."""
        return [
            source for source, binding in self._cluster.image.ways.get((topic, exchange), ()) if binding is not None
        ]

    async def delete_unbound_exchanges(self, exchanges: Iterable[str]) -> None:
        """Delete the auto-delete exchanges among `exchanges` that have lost their last binding.

        Errors are ignored, because an exchange that remains does no harm.
        """
        waiting = list(exchanges)
        while waiting:
            exchange = self._cluster.image.exchanges.get(waiting.pop())
            if (
                exchange is not None
                and exchange_declaration_of(exchange).auto_delete
                and not self._has_bindings(exchange)
            ):
                waiting += self.source_exchanges(exchange=exchange.name)
                try:
                    request = exchanges_pb2.DeleteExchangeRequest(name=exchange.name, force=True)
                    await self._implicit_exchange_broker.call(rpc_methods.DELETE_EXCHANGE, request)
                except RaftmqError:
                    return
                await self.wait_for_propagation()

    # -- bindings ----------------------------------------------------------------------------------------------------

    async def bind(self, session: AmqpSession, request: _BindingRequest, *, to_queue: bool, is_bound: bool) -> None:
        """Add or remove the binding from `request.source` to `request.name`.

        Unbinding succeeds even if the binding, the queue or the exchange does not exist.
        """
        _reject_default_exchange(request.source)
        if not to_queue:
            _reject_default_exchange(request.name)
        key = session.vhost.broker_name(request.name)
        method: AnyMethod = rpc_methods.BIND if is_bound else rpc_methods.UNBIND
        change = (exchanges_pb2.BindRequest if is_bound else exchanges_pb2.UnbindRequest)(
            exchange=session.vhost.broker_name(request.source), brief=True
        )
        memory_queue = self._queues.in_memory.get(key)
        if not to_queue:
            change.binding.exchange = key
        elif not session.is_unguessable_queue_name(key) and (memory_queue is None or memory_queue.owner is not session):
            change.binding.topic = key
        await session.require_and_audit_denial(Permission(method, change))
        if to_queue and is_bound and not change.binding.topic:
            session.note_private_binding(change.exchange, self._cluster.image.exchanges)
        if to_queue and is_bound and self._queues.holding_topic(key) is not None:
            described = describe_resource("queue", request.name, session.vhost)
            raise AmqpError(Code.ACCESS_REFUSED, f"{described} holds delayed messages, and cannot be bound")
        try:
            queue = await self.queue(session, request.name, None) if to_queue else None
            source = await self._require_exchange(session.vhost, request.source)
            if queue is not None and is_bound and self._queues.is_unstored(key):
                await self.store_queues([key])
                queue = await self.queue(session, request.name, None)
            if queue is None:
                await self._require_exchange(session.vhost, request.name)
        except AmqpError as error:
            if is_bound or error.code is not Code.NOT_FOUND:
                raise
            return
        binding = _build_binding(source, request.key, request.arguments, key, to_queue=to_queue)
        if source.kind is ExchangeKind.HEADERS:
            if self._cluster.image.cluster_version >= IGNORED_ARGUMENTS:
                binding = with_spelling(source.kind, binding, request.arguments)
            binding = next((one for one in all_spellings(binding) if one in source.bindings), binding)
        if isinstance(queue, MemoryQueue):
            await self._queues.bind(queue, serialize_binding(source.name, binding), is_bound=is_bound)
        elif queue is not None and (remote := _as_remote_queue(queue)) is not None:
            await remote.call(
                QueueOperation.BIND if is_bound else QueueOperation.UNBIND,
                binding=serialize_binding(source.name, binding),
            )
        elif (binding in source.bindings) != is_bound:
            change.binding.CopyFrom(binding_to_proto(binding))
            with suppress(UnknownBinding):
                await session.change(method, change)
            await self.wait_for_propagation()
            await self.delete_unbound_exchanges(() if is_bound else [source.name])


def create_topic_request(key: str, wanted: Declaration) -> admin_pb2.CreateTopicRequest:
    """Build the CreateTopic request for a durable queue or a stream, which is stored as the topic `key`."""
    request = admin_pb2.CreateTopicRequest(
        name=key, partitions=1, max_batch_bytes=TOPIC_SETTINGS["max_batch_bytes"].high, amqp_settings=wanted.label
    )
    if wanted.is_stream:
        TOPIC_SETTINGS.write(wanted.retention, request)
        return request
    settings = declarations.to_queue_group_settings(wanted, VirtualHost.from_broker_name(key))
    request.queue_groups.add(name=GROUP, settings=settings_to_proto(settings))
    if life_ms := wanted.arguments.get("x-expires"):
        request.unused.FromMilliseconds(life_ms)
    return request


def _build_binding(source: ExchangeRecord, key: str, arguments: Table, to: str, *, to_queue: bool) -> Binding:
    topic, exchange = (to, "") if to_queue else ("", to)
    binding = declarations.build_binding(source.kind, key, arguments, topic=topic, exchange=exchange)
    check_binding(source, binding)
    return binding


def _as_remote_queue(queue: Queue) -> RemoteQueue | None:
    return queue.source if isinstance(queue, LeasedQueue) and isinstance(queue.source, RemoteQueue) else None


def _declare_exchange_request(key: str, declared: Declaration) -> exchanges_pb2.DeclareExchangeRequest:
    kind = exchanges_pb2.ExchangeKind.ValueType(declared.kind)
    return exchanges_pb2.DeclareExchangeRequest(name=key, kind=kind, label=declared.label, brief=True)


def _permissions_to_declare(key: str, declared: Declaration, *, is_stored: bool = True) -> list[Permission]:
    """Return the permissions needed to declare a queue.

    A stored queue with ``x-expires`` also needs the permission `delete`, as it does over gRPC.
    """
    required = [
        permissions.to_create(key, is_durable=is_stored),
        *_dead_letter_permissions(VirtualHost.from_broker_name(key), declared),
    ]
    if is_stored and "x-expires" in declared.arguments:
        required.append(permissions.to_delete(key))
    return required


def _dead_letter_permissions(vhost: VirtualHost, declared: Declaration) -> list[Permission]:
    """Return the permission to publish to the queue's dead-letter destination.

    Through the default exchange, dead letters can reach any queue unless their routing key is fixed.
    """
    exchange, key = (declared.arguments.get(f"x-dead-letter-{name}") for name in ("exchange", "routing-key"))
    if exchange is None:
        return []
    if not exchange and key is not None:
        return [permissions.to_write(vhost.broker_name(key))]
    return [permissions.to_publish(vhost.broker_name(exchange or DEFAULT_EXCHANGE))]


def _reject_default_exchange(exchange: str) -> None:
    if not exchange:
        raise AmqpError(Code.ACCESS_REFUSED, "operation not permitted on the default exchange")


def _check_spelling(kind: str, name: str, declared: Declaration | None, vhost: VirtualHost) -> None:
    """Raise AmqpError if `name` reaches a queue or exchange that was declared with another name, as ``n_x3a_1`` reaches
    ``n:1``. One that another protocol created has no declaration, and answers to both."""
    if declared is not None and declared.name != name and vhost.broker_name(declared.name) == vhost.broker_name(name):
        raise precondition_failed(
            f"cannot use {describe_resource(kind, name, vhost)}: its stored name belongs to '{declared.name}'"
        )


def _check_queue_exclusivity(queue: Queue, session: AmqpSession, wanted: Declaration | None = None) -> None:
    if queue.owner not in (None, session) or (wanted is not None and wanted.exclusive != queue.declared.exclusive):
        raise AmqpError(
            Code.RESOURCE_LOCKED,
            f"cannot obtain exclusive access to locked "
            f"{describe_resource('queue', queue.declared.name, session.vhost)}: it belongs to another connection, or "
            f"was declared with a different exclusive flag",
        )
