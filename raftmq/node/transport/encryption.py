"""Would the other nodes understand a node that starts now? Some may accept TLS alone, and others plain text alone."""

from __future__ import annotations

import asyncio

from raftmq.common.tls.diagnosis import Accepted, accepted_at
from raftmq.config import NodeConfig
from raftmq.core.raft.membership import majority


class CutOff(Exception):
    """This node would find no majority. The text says why, and what to do."""


async def check_encryption(config: NodeConfig) -> None:
    """Raise CutOff where running nodes accept only TLS and this node has none, or the other way round, and the nodes
    that understand it are no majority with it. So the check never keeps a node away that the cluster could use.
    """
    cluster = config.cluster
    if cluster.accepts_both:
        return
    found = await asyncio.gather(*(accepted_at(str(config.dial(node))) for node in config.peers))
    running = {node: accepted for node, accepted in zip(config.peers, found, strict=True) if accepted != Accepted()}
    understood = {
        node for node, accepted in running.items() if (accepted.plain_text if cluster.tls is None else accepted.tls)
    }
    others = ", ".join(str(node) for node in sorted(running.keys() - understood))
    if not others or 1 + len(understood) >= majority(len(cluster.nodes)):
        return
    mine, theirs = ("plain text", "TLS") if cluster.tls is None else ("TLS", "plain text")
    raise CutOff(
        f"it would be cut off: its cluster.yml has it speak {mine} alone, and running nodes ({others}) accept {theirs} "
        "alone. Between the two each node has to accept both for a while: restart one after the other with "
        "'allow_plain_text: true' under 'tls'"
    )
