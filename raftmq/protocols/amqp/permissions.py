"""The ACL permissions that AMQP methods need. Each is checked by authorizing an equivalent broker request, without
executing that request.
"""

from __future__ import annotations

from typing import Any

from google.protobuf.message import Message

from raftmq.common import rpc_methods
from raftmq.common.rpc import AnyMethod, Method
from raftmq.protocols.amqp.declarations import GROUP
from raftmq.v1 import admin_pb2, broker_pb2, exchanges_pb2, queue_pb2


class Permission:
    """A required permission, represented by a broker request that the client must be authorized for. `queue` is the
    queue concerned, if any.
    """

    __slots__ = ("method", "queue", "request")

    def __init__[RequestT: Message](self, method: Method[RequestT, Any], request: RequestT, queue: str = "") -> None:
        self.method: AnyMethod = method
        self.request: Message = request
        self.queue = queue


def to_write(queue: str) -> Permission:
    return Permission(rpc_methods.PRODUCE, broker_pb2.ProduceRequest(topic=queue), queue)


def to_publish(exchange: str) -> Permission:
    return Permission(rpc_methods.PUBLISH, exchanges_pb2.PublishRequest(exchange=exchange))


def to_bind_private_queue(exchange: str) -> Permission:
    """Return the permission to bind an exclusive or server-named queue, which itself needs none."""
    return Permission(rpc_methods.BIND, exchanges_pb2.BindRequest(exchange=exchange))


def to_read(queue: str) -> Permission:
    return Permission(rpc_methods.RECEIVE, queue_pb2.ReceiveRequest(topic=queue, group=GROUP), queue)


def to_describe(queue: str) -> Permission:
    return Permission(rpc_methods.DESCRIBE_TOPIC, admin_pb2.DescribeTopicRequest(name=queue), queue)


def to_create(queue: str, *, is_durable: bool) -> Permission:
    """Return the permission that creating a queue needs.

    A durable queue is a topic, so it needs the right to create one even if the server generates its name.
    """
    return Permission(rpc_methods.CREATE_TOPIC, admin_pb2.CreateTopicRequest(name=queue), "" if is_durable else queue)


def to_delete(queue: str) -> Permission:
    return Permission(rpc_methods.DELETE_TOPIC, admin_pb2.DeleteTopicRequest(name=queue), queue)


def to_purge(queue: str) -> Permission:
    return Permission(rpc_methods.PURGE, queue_pb2.PurgeRequest(topic=queue, group=GROUP), queue)
