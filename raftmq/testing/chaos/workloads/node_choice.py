"""Chooses the node of an AMQP or SQS client, whose protocol does not lead it to one."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Generic, TypeVar

AddressT = TypeVar("AddressT")


class NodeChoice(Generic[AddressT]):
    """The node of the client at `position` among `clients` of its kind.

    Their stays begin at the nodes in turn. With as many clients as nodes, each therefore returns to its own node, so
    that the next fault finds a client at every node again.
    """

    def __init__(self, addresses: Sequence[AddressT], position: int, clients: int) -> None:
        self._addresses = addresses
        self._clients = clients
        self._first = position
        self._moves = 0

    @property
    def address(self) -> AddressT:
        return self._addresses[(self._first + self._moves) % len(self._addresses)]

    def move_on(self) -> None:
        self._moves += 1

    def begin_next_stay(self) -> None:
        self._first += self._clients
        self._moves = 0
