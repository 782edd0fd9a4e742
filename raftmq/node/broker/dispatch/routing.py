"""Which node answers a call that only a leader can answer, and the one hop to that node.

``route`` is pure: facts in, a node out. Any node takes any call and forwards it at most once. The first line that fits
decides::

    this node leads                                this node
    no leader is known                             NO_LEADER           (an election takes a second or two)
    came by Peer.Forward, or must not be forwarded NOT_LEADER          (names it)
    another node leads                             that node

A node that believes itself to be the leader without leading (it has just stepped down) knows no leader.

    first node                                 second node
    Forwarder ── Peer.Forward ──────────────>  PeerServer ──> CallDispatcher.serve(forwarded=True)
              <─ response, or a status with ─
                 raftmq's trailers"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from raftmq.common.auth.callers import NODE, Caller
from raftmq.common.ids import NodeId, Term
from raftmq.core.metadata.nodes import REMOVED_FIELD
from raftmq.errors import (
    NoLeader,
    NotLeader,
    NotReady,
    Outcome,
    PreconditionFailed,
    RaftmqError,
    ShuttingDown,
    Unavailable,
)

ForwardCall = Callable[[NodeId, str, bytes, int, Caller], Awaitable[bytes]]
"""(node, method, request, remaining milliseconds, caller) -> response, by the node's ``Peer.Forward``. Raises its
RaftmqError; ConnectionError where surely nothing was sent; for the rest a RaftmqError whose outcome is UNKNOWN."""


def route(
    me: NodeId,
    *,
    leads: bool,
    leader: tuple[NodeId, Term] | None,
    no_forward: bool,
    forwarded: bool,
    leaderless: Callable[[], NoLeader] = lambda: NoLeader("no leader is known"),
) -> NodeId:
    """Decide by the table above. `leader`: as far as this node knows; `forwarded`: the hop mark; ``leaderless``: says
    why there is none. Raises NotLeader, NoLeader."""
    if leads:
        return me
    if leader is None or leader[0] == me:
        raise leaderless()
    if no_forward or forwarded:
        node, term = leader
        raise NotLeader(f"node {node} leads", metadata={"leader_node": str(node), "leader_epoch": str(term)})
    return leader[0]


def may_route_again(error: RaftmqError, *, reads: bool) -> bool:
    """True where another attempt, perhaps at another node, can help and cannot do anything twice.

    Of errors that a leader gives on purpose (too few replicas, overload) none is tried again here: the client should
    know, and has the patience. `reads`: the call changes nothing, so that an unknown outcome is as good as none.
    """
    if not reads and error.outcome is not Outcome.NOT_APPLIED:
        return False
    return isinstance(error, (NotLeader, NoLeader, NotReady, ShuttingDown)) or type(error) is Unavailable


class Forwarder:
    """Turns everything that may happen on the way into a ``RaftmqError`` with an honest outcome."""

    def __init__(self, forward: ForwardCall) -> None:
        self._forward = forward

    async def __call__(self, node: NodeId, method: str, request: bytes, remaining_ms: int, caller: Caller) -> bytes:
        """The serialised response of `node`. Raises what that node raised, Unavailable (NOT_APPLIED) where the request
        surely never left, and otherwise the error of the transport's code with outcome UNKNOWN."""
        try:
            return await self._ask(node, method, request, remaining_ms, caller)
        except PreconditionFailed as error:
            if error.field != REMOVED_FIELD:
                raise
            # That is for whoever looks after this node. The client goes on through another one.
            raise NotReady(f"this node can ask no other one: {error.message}") from None

    async def _ask(self, node: NodeId, method: str, request: bytes, remaining_ms: int, caller: Caller) -> bytes:
        try:
            return await self._forward(node, method, request, remaining_ms, caller)
        except ConnectionError as error:
            raise Unavailable(f"node {node} cannot be reached: {error}") from None

    async def own(self, node: NodeId, method: str, request: bytes, remaining_ms: int) -> bytes:
        """As calling it, for what this node asks for itself and not for a client."""
        return await self._ask(node, method, request, remaining_ms, NODE)
