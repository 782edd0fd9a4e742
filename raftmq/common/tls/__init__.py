"""Encryption, and who is at the other end: certificates of nodes and clients, on disk and in connections.

authority     makes certificates: a private authority (CA) for one cluster, and what it signs
pem           files with certificates and keys, unread
certificates  reads certificates and keys, and says what is wrong with them
node          a node's certificates in use: its listeners, its connections to others, new files without a restart
client        the same for whoever connects to a cluster
diagnosis     what a port accepts, and why a connection fails: gRPC often does not know, or does not say

Nodes know each other by a DNS name in the certificate, ``node-ID.CLUSTER.raftmq.internal``, which no resolver has to
know: gRPC compares it when it dials, and the peer listener when it is called. It does not change when a node moves.
"""

from __future__ import annotations

import os
from pathlib import Path

from raftmq.common.frozen import frozen

DOMAIN = "raftmq.internal"


def node_name(node: int, cluster: str) -> str:
    """The name by which the certificate of one node is known."""
    return f"node-{node}.{cluster}.{DOMAIN}".lower()


def any_node_name(cluster: str) -> str:
    """A name that the certificate of each node has, for questions to an address whose node is not known yet."""
    return f"node.{cluster}.{DOMAIN}".lower()


@frozen
class Tls:
    """Files of a client, in PEM form. They are read again for new connections, so that certificates can be renewed
    while programs run.

    ca: authorities that may have signed the nodes' certificates; None: those that this system trusts.
    certificate, key: who this client is, for clusters that ask for it. Both may stand in one file.
    """

    ca: str | os.PathLike[str] | None = None
    certificate: str | os.PathLike[str] | None = None
    key: str | os.PathLike[str] | None = None


@frozen
class NodeFiles:
    roots: Path
    """Authorities whose certificates nodes and clients may show."""
    certificate: Path
    key: Path
