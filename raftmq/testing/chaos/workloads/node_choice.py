"""Chooses the node of an AMQP or SQS client, whose protocol does not lead it to one."""

from __future__ import annotations

from collections.abc import Sequence


class NodeChoice[AddressT]:
    """The node of the client at `position` among `clients` of its kind.

    Their stays begin at the nodes in turn. With as many clients as nodes, each therefore returns to its own node, so
    that the next fault finds a client at every node again.
    """

    def __init__(self, addresses: Sequence[AddressT], position: int, clients: int) -> None:
        self._addresses = addresses
        self._client_count = clients
        self._starting_node_index = position
        self._failover_count = 0

    @property
    def address(self) -> AddressT:
        return self._addresses[(self._starting_node_index + self._failover_count) % len(self._addresses)]

    def move_to_next_node(self) -> None:
        self._failover_count += 1

    def rotate_starting_node(self) -> None:
        self._starting_node_index += self._client_count
        self._failover_count = 0
