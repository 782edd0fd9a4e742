"""Divides a client's quota among the nodes, by what the client asks of each.

A node starts with an equal share. Once a client has used that up, the node keeps asking the others how much of the
quota they need, and takes what max-min fairness leaves to it. A node that does not answer is assumed to need all it can
get. So no share falls below the equal one, and the shares in use exceed the quota only until the next round of
questions. Nothing is sent while every client stays within its shares.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from raftmq.common.ids import NodeId
from raftmq.core.metadata.feature_gates import SHARED_QUOTAS
from raftmq.errors import RaftmqError
from raftmq.internal.v1 import peer_pb2
from raftmq.node.controller.controller import Controller
from raftmq.node.io_interfaces import Forward
from raftmq.node.peer_rpc_registry import PeerMethod

READ_DEMANDS = PeerMethod("raftmq.quotas/ReadDemands", peer_pb2.ReadDemandsRequest, peer_pb2.ReadDemandsResponse)
ASK_EVERY_S = 0.5
ASK_WITHIN_MS = 1_000
IDLE_S = 30.0
"""A node stops asking about a quota when its client has been silent and free of debt for this long."""


class QuotaKey(NamedTuple):
    client: str
    name: str


def fair_share(demands: Iterable[float]) -> float:
    """Return the fraction of a quota for a node that wants all of it, given the fractions that the others want."""
    others = sorted(demands)
    left, nodes = 1.0, len(others) + 1
    for demand in others:
        left -= min(demand, left / nodes)
        nodes -= 1
    return left


class QuotaShares:
    """This node's fractions of the quotas. `demand_for` returns the fraction that a client wants here."""

    def __init__(
        self,
        controller: Controller,
        me: NodeId,
        forward: Forward,
        demand_for: Callable[[QuotaKey], float],
        now: Callable[[], float],
    ) -> None:
        self.peer_methods = READ_DEMANDS.handled_by(self._report_demands)
        self._controller = controller
        self._me = me
        self._forward = forward
        self._demand_for = demand_for
        self._now = now
        self._shares: dict[QuotaKey, float] = {}
        self._wanted_until_s: dict[QuotaKey, float] = {}
        self._has_new_key = asyncio.Event()

    def share_of(self, key: QuotaKey) -> float:
        return self._shares.get(key) or 1 / (1 + len(self._other_nodes()))

    def is_about_to_change(self, key: QuotaKey) -> bool:
        """Return whether the first answers about this quota are still to come."""
        return key in self._wanted_until_s and key not in self._shares

    def note_use(self, key: QuotaKey, debt_s: float) -> None:
        """Record that the client has been charged, and now needs `debt_s` seconds to repay its debt."""
        if key not in self._wanted_until_s:
            if not debt_s or self._controller.image.cluster_version < SHARED_QUOTAS or not self._other_nodes():
                return
            self._has_new_key.set()
        self._wanted_until_s[key] = self._now() + debt_s + IDLE_S

    async def run(self) -> None:
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(ASK_EVERY_S if self._wanted_until_s else None):
                    await self._has_new_key.wait()
            self._has_new_key.clear()
            now_s = self._now()
            self._wanted_until_s = {key: until_s for key, until_s in self._wanted_until_s.items() if until_s > now_s}
            keys = list(self._wanted_until_s)
            answers = await asyncio.gather(*(self._ask(node, keys) for node in self._other_nodes() if keys))
            self._shares = {key: fair_share(answer[index] for answer in answers) for index, key in enumerate(keys)}

    def _other_nodes(self) -> list[NodeId]:
        nodes = self._controller.image.nodes
        return [number for number, node in nodes.items() if number != self._me and not node.fenced]

    async def _ask(self, node: NodeId, keys: Sequence[QuotaKey]) -> Sequence[float]:
        request = peer_pb2.ReadDemandsRequest(clients=[key.client for key in keys], quotas=[key.name for key in keys])
        try:
            return (await READ_DEMANDS.call(partial(self._forward, node), request, ASK_WITHIN_MS)).fractions
        except RaftmqError:
            return [1.0] * len(keys)

    async def _report_demands(self, request: peer_pb2.ReadDemandsRequest, _: int) -> peer_pb2.ReadDemandsResponse:
        keys = map(QuotaKey, request.clients, request.quotas, strict=True)
        return peer_pb2.ReadDemandsResponse(fractions=map(self._demand_for, keys))
