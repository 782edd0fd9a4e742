"""TLS for nodes and clients: issuing, loading and checking certificates.

certificate_authority  a private certificate authority (CA) for one cluster, and the certificates that it issues
pem                    reads PEM files without parsing them
certificates           parses certificates and keys, and explains what is wrong with them
server                 a listener's TLS, reloaded without a restart
node_credentials       a node's TLS: that of its own ports, and of its connections to other nodes
client                 a client's TLS credentials
diagnosis              probes what a port accepts and why a connection fails, which gRPC often does not report

Nodes identify each other by a DNS name in the certificate, ``node-ID.CLUSTER.raftmq.internal``, which does not have to
resolve. It is compared when a node connects and when the peer listener accepts a connection. It does not change when a
node moves.
"""

from __future__ import annotations

import os
from pathlib import Path

from raftmq.common.frozen_dataclass import frozen

DOMAIN = "raftmq.internal"


def node_dns_name(node: int, cluster: str) -> str:
    """Return the DNS name that identifies a node in its certificate."""
    return f"node-{node}.{cluster}.{DOMAIN}".lower()


def shared_node_dns_name(cluster: str) -> str:
    """Return the DNS name that all node certificates share, which is verified when the peer's node id is unknown."""
    return f"node.{cluster}.{DOMAIN}".lower()


@frozen
class Tls:
    """The TLS files of a client, in PEM format.

    They are reread for new connections, so certificates can be renewed while a program runs.

    - `ca`: the certificate authorities that may have signed the nodes' certificates. None uses the system's trust
      store.
    - `certificate` and `key`: the client's identity, for clusters that require one. Both may be in the same file.
    """

    ca: str | os.PathLike[str] | None = None
    certificate: str | os.PathLike[str] | None = None
    key: str | os.PathLike[str] | None = None


@frozen
class NodeTlsFiles:
    roots: Path
    """The certificate authorities that are trusted for nodes and clients."""
    certificate: Path
    key: Path
