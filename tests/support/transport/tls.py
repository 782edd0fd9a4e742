"""Creates a transport node with a TLS certificate."""

from __future__ import annotations

from pathlib import Path

from raftmq.common.tls.certificate_authority import Authority
from raftmq.common.tls.node_credentials import NodeTls
from tests.common.tls.files import node_pems, write_node
from tests.node.transport.nodes import CLUSTER, Node

AUTHORITY = Authority.create("tests")


def secured(folder: Path, node: int, authority: Authority = AUTHORITY) -> Node:
    (folder / str(node)).mkdir(exist_ok=True)
    files = write_node(folder / str(node), node_pems(authority, node), AUTHORITY.certificate)
    return Node(node, security=NodeTls(files, node, CLUSTER))
