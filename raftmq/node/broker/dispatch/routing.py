"""Routing of calls that only a leader can handle, and forwarding to that leader.

``route`` is a pure function. Any node accepts any call and forwards it at most once. The first matching rule applies::

    this node leads                                this node
    no leader is known                             NO_LEADER           (an election takes a second or two)
    came by Peer.Forward, or must not be forwarded NOT_LEADER          (names it)
    another node leads                             that node

A node that has just stepped down may still have itself recorded as the leader. That counts as no known leader.

    first node                                 second node
    Forwarder ── Peer.Forward ──────────────>  PeerServer ──> CallDispatcher.serve(forwarded=True)
              <─ response, or a status with ─
                 raftmq's trailers
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from raftmq.common.auth.principals import NODE, Caller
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
"""Forwards a call with ``Peer.Forward``: (node, method, request, remaining milliseconds, caller) -> response. It raises
the node's RaftmqError, ConnectionError if nothing was sent, and otherwise a RaftmqError with outcome UNKNOWN.
"""


def route(
    me: NodeId,
    *,
    leader: tuple[NodeId, Term] | None,
    no_forward: bool,
    forwarded: bool,
    leaderless: Callable[[], NoLeader] = lambda: NoLeader("no leader is known"),
) -> NodeId:
    """Return the node to which this node, which is not the leader, forwards a call.

    Raises NoLeader if no leader is known, and NotLeader if the call must not be forwarded or was forwarded already.

    `leader` is the leader known to this node, and ``leaderless`` builds the error that explains why there is none.
    """
    if leader is None or leader[0] == me:
        raise leaderless()
    if no_forward or forwarded:
        node, term = leader
        raise NotLeader(
            f"this node is not the leader: node {node} is",
            metadata={"leader_node": str(node), "leader_epoch": str(term)},
        )
    return leader[0]


def may_route_again(error: RaftmqError, *, reads: bool) -> bool:
    """Return whether a retry, perhaps on another node, can succeed and cannot apply anything twice.

    Deliberate errors from a leader (too few replicas, overload) are not retried here: the client should see them and
    has its own retry policy. If the call only `reads`, an unknown outcome is safe to retry.
    """
    if not reads and error.outcome is not Outcome.NOT_APPLIED:
        return False
    return isinstance(error, (NotLeader, NoLeader, NotReady, ShuttingDown)) or type(error) is Unavailable


class Forwarder:
    """Forwards a call to another node. Every failure becomes a ``RaftmqError`` that says whether the call may have
    taken effect.
    """

    def __init__(self, forward: ForwardCall) -> None:
        self._forward = forward

    async def __call__(self, node: NodeId, method: str, request: bytes, remaining_ms: int, caller: Caller) -> bytes:
        """Forward a request to `node`, and return its serialised response.

        Raises that node's error, Unavailable (NOT_APPLIED) if the request was certainly never sent, and otherwise the
        transport's error with outcome UNKNOWN.
        """
        try:
            return await self._forward_once(node, method, request, remaining_ms, caller)
        except PreconditionFailed as error:
            if error.field != REMOVED_FIELD:
                raise
            # That error is meant for this node's operator. The client should fail over to another node.
            raise NotReady(f"this node cannot forward calls to other nodes: {error.message}") from None

    async def _forward_once(
        self, node: NodeId, method: str, request: bytes, remaining_ms: int, caller: Caller
    ) -> bytes:
        try:
            return await self._forward(node, method, request, remaining_ms, caller)
        except ConnectionError as error:
            raise Unavailable(f"node {node} cannot be reached: {error}") from None

    async def forward_own_call(self, node: NodeId, method: str, request: bytes, remaining_ms: int) -> bytes:
        """Forward a call that this node makes on its own behalf."""
        return await self._forward_once(node, method, request, remaining_ms, NODE)
