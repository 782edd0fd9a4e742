"""The public gRPC services of one node.

    client ──> ClientServer ──> interceptor (errors) ──> CallDispatcher (routing, deadlines) ──> service method
                                                               │ one hop                            │
                         Peer.Forward of another node <── Forwarder                    LocalPartitions, Controller

``node.services`` gives a dispatcher its methods. README.md follows a call from start to end.
"""

from __future__ import annotations

from raftmq.node.broker.broker_service import ServerFacts
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.grpc_server import ClientServer
from raftmq.node.broker.dispatch.routing import Forwarder
from raftmq.node.broker.publish import RoutingCounts
from raftmq.node.net.interceptor import CallCounts

__all__ = [
    "CallCounts",
    "CallDispatcher",
    "ClientServer",
    "Forwarder",
    "RoutingCounts",
    "ServerFacts",
]
