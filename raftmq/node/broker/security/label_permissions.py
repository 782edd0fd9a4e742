"""Finds the permissions that a request needs for the destinations in an AMQP label.

Whoever sets a label must be allowed to write to where it sends unroutable messages or dead letters, as in an AMQP
declaration.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

from raftmq.common import rpc_methods
from raftmq.common.amqp_labels import declared_alternate, name_argument
from raftmq.common.auth.acl_rules import Operation, Resource
from raftmq.common.rpc import AnyRpc, Need
from raftmq.common.virtual_hosts import name_in_same_vhost
from raftmq.core.metadata.policy_definitions import DEFAULT_EXCHANGE

_ALTERNATE = Need(Operation.WRITE, Resource.EXCHANGE, "label", purpose="it would be the alternate exchange")
_DEAD_LETTER_EXCHANGE = Need(Operation.WRITE, Resource.EXCHANGE, "amqp_settings", purpose="it would get dead letters")
_DEAD_LETTER_QUEUE = Need(Operation.WRITE, Resource.TOPIC, "amqp_settings", purpose="it would get dead letters")


def _exchange_destinations(request: Any) -> Iterator[tuple[Need, str]]:
    if alternate := declared_alternate(request.name, request.label):
        yield _ALTERNATE, alternate


def _queue_destinations(request: Any) -> Iterator[tuple[Need, str]]:
    """Through the default exchange, dead letters can reach any queue unless their routing key is fixed."""
    exchange = name_argument(request.amqp_settings, "x-dead-letter-exchange")
    if exchange is None:
        return
    key = name_argument(request.amqp_settings, "x-dead-letter-routing-key")
    if exchange or key is None:
        yield _DEAD_LETTER_EXCHANGE, name_in_same_vhost(request.name, exchange or DEFAULT_EXCHANGE)
    elif key:
        yield _DEAD_LETTER_QUEUE, name_in_same_vhost(request.name, key)


LABEL_DESTINATIONS: Mapping[AnyRpc, Callable[[Any], Iterator[tuple[Need, str]]]] = {
    rpc_methods.DECLARE_EXCHANGE: _exchange_destinations,
    rpc_methods.CREATE_TOPIC: _queue_destinations,
    rpc_methods.ALTER_TOPIC: _queue_destinations,
}
"""For each method that sets a label, a function that yields the permission and the name of a request's destinations."""
