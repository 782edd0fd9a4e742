"""Who is at the other end of a connection: how they sign in, and what they may do.

Users, passwords and rules are the cluster's. A queue has the rights of the topic of its name, wherever it is, and each
thing that a client asks needs what the same call of raftmq needs.
"""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Mapping, Sequence
from typing import Any

from raftmq.common.auth.callers import NODE, Caller, by_certificate
from raftmq.common.auth.rules import Operation, Resource
from raftmq.errors import PermissionDenied, RaftmqError, Unauthenticated
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.security.authorizer import full_name
from raftmq.node.broker.security.quotas import client_at
from raftmq.protocols.amqp import fields
from raftmq.protocols.amqp.context import CALL_MS, PAUSE_S, Parts
from raftmq.protocols.amqp.declarations import GROUP
from raftmq.protocols.amqp.queues import is_made_up
from raftmq.v1 import admin_pb2, broker_pb2, exchanges_pb2, queue_pb2

PLAIN, AMQPLAIN, EXTERNAL = "PLAIN", "AMQPLAIN", "EXTERNAL"
CATCH_UP_MS = 500
_PRODUCE, _RECEIVE = full_name("Broker.Produce"), full_name("Queue.Receive")
_USES = ((Resource.TOPIC, Operation.READ), (Resource.TOPIC, Operation.WRITE), (Resource.EXCHANGE, Operation.WRITE))

Need = tuple[str, Any]
"""A method, and a request that the caller must be allowed to make."""


def to_write(queue: str) -> Need:
    return "Broker.Produce", broker_pb2.ProduceRequest(topic=_guarded(queue))


def to_publish(exchange: str) -> Need:
    return "Exchanges.Publish", exchanges_pb2.PublishRequest(exchange=exchange)


def to_read(queue: str) -> Need:
    topic = _guarded(queue)
    return "Queue.Receive", queue_pb2.ReceiveRequest(topic=topic, group=topic and GROUP)


def to_see(queue: str) -> Need:
    return "Admin.DescribeTopic", admin_pb2.DescribeTopicRequest(name=_guarded(queue))


def to_create(queue: str) -> Need:
    return "Admin.CreateTopic", admin_pb2.CreateTopicRequest(name=_guarded(queue))


def to_delete(queue: str) -> Need:
    return "Admin.DeleteTopic", admin_pb2.DeleteTopicRequest(name=_guarded(queue))


def _guarded(queue: str) -> str:
    """An empty name needs no right."""
    return "" if is_made_up(queue) else queue


class Session:
    """`certificate`: what Python's ``ssl`` says of the client's. `host`: its address."""

    def __init__(self, parts: Parts, host: str, certificate: Mapping[str, Any] | None, *, is_encrypted: bool) -> None:
        self._parts = parts
        self._calls = parts.calls
        self._is_encrypted = is_encrypted
        self._certified = by_certificate(certificate)
        self._password_version: int | None = None
        self.host = host
        self.caller = self._certified
        self.login = ""
        """The name that the client has given, or its certificate."""

    # -- signing in --------------------------------------------------------------------------------------------------

    @property
    def mechanisms(self) -> Sequence[str]:
        return (PLAIN, AMQPLAIN, EXTERNAL) if self._certified.name else (PLAIN, AMQPLAIN)

    async def sign_in(self, mechanism: str, response: bytes) -> None:
        """Raises RaftmqError, and Refusal. Without permissions any name and password will do, where the connection
        does: all clients send one, "guest" if nobody has told them another."""
        if mechanism not in self.mechanisms:
            raise Unauthenticated(f"the mechanisms are {', '.join(self.mechanisms)}")
        self.login = self._certified.name
        if mechanism != EXTERNAL:
            name, password = _credentials(mechanism, response)
            self.login = name.decode(errors="replace")
            await self.use_password(password)
        if not self._calls.admits(self.caller):
            raise Unauthenticated("this cluster asks who is calling: sign in, or show a client certificate")

    async def use_password(self, password: bytes) -> None:
        """Raises RaftmqError."""
        cluster = self._parts.cluster
        if self._calls.authorizer is None and not (self._is_encrypted and cluster.image.users.version(self.login)):
            return
        await cluster.catch_up(CATCH_UP_MS)  # a user who was added a moment ago, through another node, can sign in
        version = cluster.image.users.version(self.login)
        credential = base64.b64encode(b"%b:%b" % (self.login.encode(), password)).decode()
        caller: Caller = await self._calls.authenticator.identify(
            f"Basic {credential}", self.host, is_encrypted=self._is_encrypted
        )
        self.caller, self._password_version = caller, version

    @property
    def has_ended(self) -> bool:
        """Whether the user was deleted, or has another password. AMQP has no way to ask for it anew."""
        version = self._password_version
        return version is not None and self._parts.cluster.image.users.version(self.login) != version

    # -- rights ------------------------------------------------------------------------------------------------------

    def expect(self, *needs: Need) -> None:
        """Raises the RaftmqError by which one of these calls would be refused."""
        for method, request in needs:
            self._calls.check(full_name(method), request, self.caller)

    def expect_any_use(self) -> None:
        """Raises PermissionDenied for who may neither read nor write anything: such a user gets no room here."""
        authorizer = self._calls.authorizer
        if authorizer is not None and not any(authorizer.permissions.may_with_any(self.caller, *use) for use in _USES):
            raise PermissionDenied(f"{self.caller} may neither read nor write anything")

    def sees(self, resource: Resource, name: str) -> bool:
        return is_made_up(name) or self._calls.sees(self.caller)(resource, name)

    async def expect_noted(self, need: Need, *more: Need) -> None:
        """As ``expect``, for a change of what is in memory: only a refusal is worth a line in the audit log."""
        try:
            self.expect(need, *more)
        except RaftmqError as error:
            await self._noted(*need, _raise(error))

    async def change(self, method: str, request: Any, *needs: Need) -> Any:
        """The response to a call that changes the cluster's metadata, asked for again while what refuses it may pass.
        `needs`: what the caller must be allowed, if that is not the call itself. Raises RaftmqError."""

        async def call() -> Any:
            self.expect(*needs)
            while True:
                context = CallContext.starting(CALL_MS, NODE if needs else self.caller)
                try:
                    return await self._calls.call(full_name(method), request, context)
                except RaftmqError as error:
                    if not error.retriable:
                        raise
                await asyncio.sleep(PAUSE_S)

        return await self._noted(method, request, call())

    async def _noted(self, method: str, request: Any, answer: Any) -> Any:
        name, authorizer = full_name(method), self._calls.authorizer
        try:
            response = await (answer if authorizer is None else authorizer.noted(name, request, self.caller, answer))
        except RaftmqError as error:
            self._parts.call_counts.add(name, error.reason)
            raise
        self._parts.call_counts.add(name, "OK")
        return response

    # -- quotas ------------------------------------------------------------------------------------------------------

    @property
    def _payer(self) -> str:
        return self.caller.name or client_at(self.host)

    async def pay_for_publish(self, size: int) -> None:
        """Return when the client's quota allows a message of `size` bytes."""
        await self._calls.quotas.until_admitted(self._payer, _PRODUCE, size)

    def pay_for_delivery(self, size: int) -> bool:
        """Whether the client is beyond its quota by that."""
        self._calls.quotas.answered(self._payer, _RECEIVE, size)
        return self._calls.quotas.is_throttled(self._payer, _RECEIVE)

    async def until_paid(self) -> None:
        await self._calls.quotas.wait_for_quota(self._payer, _RECEIVE)


async def _raise(error: RaftmqError) -> None:
    raise error


def _credentials(mechanism: str, response: bytes) -> tuple[bytes, bytes]:
    if mechanism == PLAIN:
        parts = response.split(b"\0")
        if len(parts) == 3 and parts[0] in (b"", parts[1]):
            return parts[1], parts[2]
        raise Unauthenticated("PLAIN sends a name and a password, each behind a zero byte")
    given = fields.table_of(response)
    name, password = given.get("LOGIN"), given.get("PASSWORD")
    if not isinstance(name, str) or not isinstance(password, str):
        raise Unauthenticated("AMQPLAIN sends a table with LOGIN and PASSWORD")
    return name.encode(), password.encode()
