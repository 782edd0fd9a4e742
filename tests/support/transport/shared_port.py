"""Starts transport nodes that use plain text, TLS or both."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from raftmq.common.tls.certificate_authority import Authority
from raftmq.common.tls.node_credentials import PLAIN_TEXT, NodeTls, Security
from tests.common.tls.files import node_pems, write_node
from tests.node.transport.nodes import CLUSTER, Node

AUTHORITY = Authority.create("tests")


def _security(folder: Path, node: int, kind: str) -> Security:
    if kind == "plain":
        return PLAIN_TEXT
    (folder / str(node)).mkdir(exist_ok=True)
    files = write_node(folder / str(node), node_pems(AUTHORITY, node))
    return NodeTls(files, node, CLUSTER, accepts_both=kind == "both")


@asynccontextmanager
async def _nodes(folder: Path, *kinds: str) -> AsyncIterator[list[Node]]:
    nodes = [
        await Node(number, security=_security(folder, number, kind)).start() for number, kind in enumerate(kinds, 1)
    ]
    try:
        yield nodes
    finally:
        for node in nodes:
            await node.stop()
