"""Declares, binds and deletes queues and exchanges.

Exchanges are the cluster's, durable or not, and so are bindings, but for those of queues in memory. A change is
answered when all nodes that answer know it. Rights are checked by names, before anything is looked up. All of it raises
Refusal, and RaftmqError.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from typing import Any

from raftmq.common.auth.rules import Resource
from raftmq.core.metadata.exchanges import Binding, ExchangeRecord, check_binding
from raftmq.errors import AlreadyExists, NotFound, RaftmqError, UnknownBinding, UnknownExchange, UnknownTopic
from raftmq.node.broker.exchanges import wire_binding
from raftmq.node.broker.queues.groups import settings_to_proto
from raftmq.protocols.amqp import declarations, session
from raftmq.protocols.amqp.context import Parts
from raftmq.protocols.amqp.declarations import (
    BUILT_IN,
    DEFAULT_EXCHANGE,
    GROUP,
    MESSAGE_BYTES_MAX,
    Declared,
    exchange_of,
    own_name,
)
from raftmq.protocols.amqp.errors import Code, Refusal, not_found, precondition_failed, thing
from raftmq.protocols.amqp.fields import Table
from raftmq.protocols.amqp.leased_queue import LeasedQueue
from raftmq.protocols.amqp.queue import Queue
from raftmq.protocols.amqp.queues import CATCH_UP_MS, GENERATED, Queues, is_made_up
from raftmq.protocols.amqp.session import Need, Session
from raftmq.protocols.amqp.transient.directory import Directory, binding_text
from raftmq.protocols.amqp.transient.gossip import Telling
from raftmq.protocols.amqp.transient.queue import MemoryQueue
from raftmq.protocols.amqp.transient.remote_client import Call, RemoteQueue
from raftmq.v1 import admin_pb2, exchanges_pb2

_RESERVED = "amq."


class Topology:
    def __init__(self, parts: Parts, directory: Directory, telling: Telling, queues: Queues) -> None:
        self._parts = parts
        self._cluster = parts.cluster
        self._directory = directory
        self._telling = telling
        self._queues = queues

    async def _known_everywhere(self) -> None:
        """Return when all nodes know what the controller has decided so far."""
        await self._cluster.catch_up(CATCH_UP_MS)
        await self._telling.told(self._cluster.image.version)
        self._queues.follow_metadata()

    # -- queues ------------------------------------------------------------------------------------------------------

    async def queue(self, who: Session, name: str, need: Need | None) -> Queue:
        """A queue that is there. Its owner needs no rights."""
        queue = self._queues.in_memory.get(own_name(name))
        if need is not None and (queue is None or queue.owner is not who):
            who.expect(need)
        if (found := await self._queues.find(own_name(name))) is None:
            raise not_found("queue", name)
        _expect_unlocked(found, who)
        return found

    async def declare_queue(self, who: Session, wanted: Declared) -> Queue:
        is_named = bool(wanted.name)
        if not is_named:
            wanted = replace(wanted, name=self._queues.made_up_name(GENERATED))
        key = own_name(wanted.name)
        while True:
            queue = await self._queues.find(key, is_expected=False) if who.sees(Resource.TOPIC, key) else None
            if queue is not None:
                _expect_unlocked(queue, who, wanted)
                declarations.expect_same(queue.declared, wanted)
                return queue
            if is_named and wanted.name.startswith(_RESERVED):
                raise Refusal(Code.ACCESS_REFUSED, f"queue name '{wanted.name}' contains reserved prefix 'amq.*'")
            needs = [session.to_create(key), *_needs_of_dead_letters(wanted)]
            await who.expect_noted(*needs)
            if not is_named:
                who.expect_any_use()
            if wanted.lasts:
                await self._create_topic(who, key, wanted, needs)
            elif key not in self._queues.in_memory:
                created = self._queues.add(key, wanted, who if wanted.exclusive else None)
                if await self._queues.claim(created):
                    return created
                await asyncio.sleep(random.uniform(0.005, 0.05))  # another node wants the name, and may withdraw, too

    async def _create_topic(self, who: Session, key: str, wanted: Declared, needs: list[Need]) -> None:
        request = admin_pb2.CreateTopicRequest(
            name=key, partitions=1, max_batch_bytes=MESSAGE_BYTES_MAX, amqp_settings=wanted.label
        )
        request.queue_groups.add(name=GROUP, settings=settings_to_proto(declarations.group_settings(wanted)))
        if life_ms := wanted.arguments.get("x-expires"):
            request.unused.FromMilliseconds(life_ms)
        with suppress(AlreadyExists):  # then it is compared with what was declared
            await who.change("Admin.CreateTopic", request, *needs)
        await self._known_everywhere()

    async def delete_queue(self, who: Session, name: str, *, if_unused: bool, if_empty: bool) -> int:
        """How many messages it had. One that is not there is deleted already."""
        key = own_name(name)
        own = self._queues.in_memory.get(key)
        if own is None or own.owner is not who:
            await who.expect_noted(session.to_delete(key))
        if (queue := await self._queues.find(key)) is None:
            return 0
        _expect_unlocked(queue, who)
        left = 0
        with suppress(NotFound):
            left = await queue.count()
            if if_unused and self._queues.consumers(key):
                raise precondition_failed(f"{thing('queue', name)} in use")
            if if_empty and left:
                raise precondition_failed(f"{thing('queue', name)} not empty")
            await self._delete(who, queue)
        return left

    async def _delete(self, who: Session, queue: Queue) -> None:
        if isinstance(queue, MemoryQueue):
            await self._queues.delete(queue)
        elif (remote := _remote(queue)) is not None:
            await remote.ask(Call.DELETE)
        else:
            sources = self._sources(topic=queue.key)
            with suppress(UnknownTopic):
                await who.change(
                    "Admin.DeleteTopic", admin_pb2.DeleteTopicRequest(name=queue.key), session.to_delete(queue.key)
                )
            await self._known_everywhere()
            await self.unbound(sources)

    # -- exchanges ---------------------------------------------------------------------------------------------------

    async def _exchange(self, name: str) -> ExchangeRecord | None:
        key = own_name(name)
        if key not in self._cluster.image.exchanges:
            await self._cluster.catch_up(CATCH_UP_MS)
        return self._cluster.image.exchanges.get(key)

    async def _present(self, name: str) -> ExchangeRecord:
        """An exchange that is there. Those that RabbitMQ always has are made when they are first needed."""
        _expect_named(name)
        exchange = await self._exchange(name)
        if exchange is None and name in BUILT_IN:
            await self._parts.call("Exchanges.DeclareExchange", _request(Declared(name, type=BUILT_IN[name])))
            await self._known_everywhere()
            exchange = await self._exchange(name)
        if exchange is None:
            raise not_found("exchange", name)
        return exchange

    async def expect_exchange(self, who: Session, name: str) -> None:
        who.expect(("Exchanges.TraceRoute", exchanges_pb2.TraceRouteRequest(exchange=own_name(name))))
        if name not in BUILT_IN:
            await self._present(name)

    async def declare_exchange(self, who: Session, wanted: Declared) -> None:
        _expect_named(wanted.name)
        key, exchanges = own_name(wanted.name), self._cluster.image.exchanges
        if wanted.name in BUILT_IN:
            declarations.expect_same(Declared(wanted.name, type=BUILT_IN[wanted.name]), wanted)
            return
        if key not in exchanges or not who.sees(Resource.EXCHANGE, key):
            if wanted.name.startswith(_RESERVED):
                raise Refusal(Code.ACCESS_REFUSED, f"exchange name '{wanted.name}' contains reserved prefix 'amq.*'")
            request = _request(wanted)
            alternate = own_name(wanted.arguments.get("alternate-exchange", ""))
            needs = ("Exchanges.DeclareExchange", request), session.to_publish(alternate)
            request.alternate_exchange = alternate if alternate in exchanges and alternate != key else ""
            with suppress(AlreadyExists):
                await who.change("Exchanges.DeclareExchange", request, *needs)
            await self._known_everywhere()
        present = await self._present(wanted.name)
        known = exchange_of(present)
        if not present.label:  # made by other means: only its kind tells what it is
            known = replace(wanted, type=known.type)
        declarations.expect_same(known, wanted)

    async def delete_exchange(self, who: Session, name: str, *, if_unused: bool) -> None:
        _expect_named(name)
        if name.startswith(_RESERVED):
            raise Refusal(Code.ACCESS_REFUSED, f"deletion of system {thing('exchange', name)} not allowed")
        request = exchanges_pb2.DeleteExchangeRequest(name=own_name(name))
        await who.expect_noted(("Exchanges.DeleteExchange", request))
        if (exchange := await self._exchange(name)) is None:
            return
        if if_unused and self._has_bindings(exchange):
            raise precondition_failed(f"{thing('exchange', name)} in use")
        request.force = ("", exchange.name) in self._cluster.image.ways
        sources = self._sources(exchange=exchange.name)
        with suppress(UnknownExchange):
            await who.change("Exchanges.DeleteExchange", request)
        await self._known_everywhere()
        await self.unbound(sources)

    def _has_bindings(self, exchange: ExchangeRecord) -> bool:
        return bool(exchange.bindings) or self._directory.has_bindings(exchange.name)

    def _sources(self, topic: str = "", exchange: str = "") -> list[str]:
        """Exchanges that have a binding to a topic, or to an exchange."""
        return [
            source for source, binding in self._cluster.image.ways.get((topic, exchange), ()) if binding is not None
        ]

    async def unbound(self, exchanges: Iterable[str]) -> None:
        """Delete those of `exchanges`, which have lost a binding, that end with their last one. Raises nothing: one
        that stays harms nobody."""
        waiting = list(exchanges)
        while waiting:
            exchange = self._cluster.image.exchanges.get(waiting.pop())
            if exchange is not None and exchange_of(exchange).auto_delete and not self._has_bindings(exchange):
                waiting += self._sources(exchange=exchange.name)
                try:
                    request = exchanges_pb2.DeleteExchangeRequest(name=exchange.name, force=True)
                    await self._parts.call("Exchanges.DeleteExchange", request)
                except RaftmqError:
                    return
                await self._known_everywhere()

    # -- bindings ----------------------------------------------------------------------------------------------------

    async def bind(self, who: Session, asked: Any, *, to_queue: bool, is_bound: bool) -> None:
        """`asked`: the fields of the method, of whose `name` it is one of the `source`. To remove a binding that is not
        there, or of what is not, is no error."""
        _expect_named(asked.source)
        if not to_queue:
            _expect_named(asked.name)
        key, method = own_name(asked.name), "Exchanges.Bind" if is_bound else "Exchanges.Unbind"
        request = (exchanges_pb2.BindRequest if is_bound else exchanges_pb2.UnbindRequest)(
            exchange=own_name(asked.source), brief=True
        )
        own = self._queues.in_memory.get(key)
        if not to_queue:
            request.binding.exchange = key
        elif not is_made_up(key) and (own is None or own.owner is not who):
            request.binding.topic = key
        need = (method, type(request).FromString(request.SerializeToString()))
        await who.expect_noted(need)
        try:
            queue = await self.queue(who, asked.name, None) if to_queue else None
            source = await self._present(asked.source)
            if queue is None:
                await self._present(asked.name)
        except Refusal as refusal:
            if is_bound or refusal.code is not Code.NOT_FOUND:
                raise
            return
        binding = _binding(source, asked.key, asked.arguments, key, to_queue=to_queue)
        if isinstance(queue, MemoryQueue):
            await self._queues.bind(queue, binding_text(source.name, binding), is_bound=is_bound)
        elif queue is not None and (remote := _remote(queue)) is not None:
            await remote.ask(Call.BIND if is_bound else Call.UNBIND, binding=binding_text(source.name, binding))
        elif (binding in source.bindings) != is_bound:
            request.binding.CopyFrom(wire_binding(binding))
            with suppress(UnknownBinding):
                await who.change(method, request, need)
            await self._known_everywhere()
            await self.unbound(() if is_bound else [source.name])


def _binding(source: ExchangeRecord, key: str, arguments: Table, to: str, *, to_queue: bool) -> Binding:
    topic, exchange = (to, "") if to_queue else ("", to)
    binding = declarations.binding_of(source.kind, key, arguments, topic=topic, exchange=exchange)
    check_binding(source, binding)
    return binding


def _remote(queue: Queue) -> RemoteQueue | None:
    return queue.source if isinstance(queue, LeasedQueue) and isinstance(queue.source, RemoteQueue) else None


def _request(declared: Declared) -> exchanges_pb2.DeclareExchangeRequest:
    kind = exchanges_pb2.ExchangeKind.ValueType(declared.kind)
    return exchanges_pb2.DeclareExchangeRequest(
        name=own_name(declared.name), kind=kind, label=declared.label, brief=True
    )


def _needs_of_dead_letters(declared: Declared) -> list[Need]:
    """Whoever says where dead letters go must be allowed to publish there. Through the exchange without a name they can
    reach any queue, unless their routing key is fixed."""
    exchange, key = (declared.arguments.get(f"x-dead-letter-{name}") for name in ("exchange", "routing-key"))
    if exchange is None:
        return []
    if not exchange and key is not None:
        return [session.to_write(own_name(key))]
    return [session.to_publish(own_name(exchange or DEFAULT_EXCHANGE))]


def _expect_named(exchange: str) -> None:
    if not exchange:
        raise Refusal(Code.ACCESS_REFUSED, "operation not permitted on the default exchange")


def _expect_unlocked(queue: Queue, who: Session, wanted: Declared | None = None) -> None:
    if queue.owner not in (None, who) or (wanted is not None and wanted.exclusive != queue.declared.exclusive):
        raise Refusal(
            Code.RESOURCE_LOCKED,
            f"cannot obtain exclusive access to locked {thing('queue', queue.declared.name)}: it belongs to another "
            "connection, or was not declared as exclusive as this",
        )
