"""Decides whether a caller may change bindings without the usual permissions on the exchange and the destination."""

from __future__ import annotations

from typing import Any

from raftmq.common.auth.acl_rules import Operation, Resource, allowed_operations, is_denied
from raftmq.common.auth.principals import Caller
from raftmq.common.virtual_hosts import VirtualHost
from raftmq.core.metadata.image import MetadataImage
from raftmq.v1.exchanges_pb2 import BindRequest


def may_bind(request: Any, caller: Caller, image: MetadataImage) -> bool:
    """Return whether the caller's ACL rules of type BINDING allow a Bind or Unbind request.

    A deny rule for one of the usual permissions still wins. The destination is empty when the AMQP front end checks a
    binding to the client's own transient queue.
    """
    if isinstance(request, BindRequest) and request.HasField("replaced"):
        return False
    rules = image.rules
    user = caller.name
    binding = request.binding
    ends = (
        (request.exchange, Operation.READ, Resource.EXCHANGE, Operation.ALTER),
        (binding.topic, Operation.WRITE, Resource.TOPIC, Operation.WRITE),
        (binding.exchange, Operation.WRITE, Resource.EXCHANGE, Operation.WRITE),
    )
    return all(
        allowed_operations(rules, user, Resource.BINDING, name) & needed
        and not is_denied(rules, user, resource, name, usual)
        for name, needed, resource, usual in ends
        if name
    )


def may_unbind_sources(request: Any, caller: Caller, image: MetadataImage) -> bool:
    """Return whether the caller may remove the bindings from other exchanges that a DeleteExchange request would delete
    along with the exchange.

    A request that is not forced removes no such bindings, so it always passes. For a forced request, the caller must be
    allowed to alter every exchange in the same virtual host, because any of those can be bound to the deleted one.
    """
    wildcard = VirtualHost.from_broker_name(request.name).acl_wildcard
    allowed = allowed_operations(image.rules, caller.name, Resource.EXCHANGE, wildcard, caller.group_rules)
    return not request.force or bool(allowed & Operation.ALTER)
