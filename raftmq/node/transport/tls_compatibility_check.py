"""Checks at start-up that the running nodes accept this node's connections, whether TLS or plain text."""

from __future__ import annotations

import asyncio

from raftmq.common.ids import NodeId
from raftmq.common.tls.diagnosis import AcceptedTransports, probe_tls
from raftmq.config import NodeConfig
from raftmq.core.raft.membership import majority


class CutOff(Exception):
    """Raised at start-up if this node's TLS settings would keep it from reaching a majority of the nodes. The message
    says why, and what to do.
    """


async def check_encryption(config: NodeConfig) -> None:
    """Raise CutOff if a mismatch between TLS and plain text would keep this node from reaching a majority.

    That is the case if some running nodes accept only TLS and this node has none, or the reverse, and this node does
    not form a majority with the compatible ones. So the check never excludes a node that the cluster could use.
    """
    cluster = config.cluster
    if cluster.accepts_both:
        return
    hosts = [NodeId(node.id) for node in cluster.nodes if node.id != config.host_id]
    answers = await asyncio.gather(*(probe_tls(str(config.dial(node))) for node in hosts))
    running = {
        node: accepted for node, accepted in zip(hosts, answers, strict=True) if accepted != AcceptedTransports()
    }
    understood = {
        node for node, accepted in running.items() if (accepted.plain_text if cluster.tls is None else accepted.tls)
    }
    others = ", ".join(str(node) for node in sorted(running.keys() - understood))
    if not others or 1 + len(understood) >= majority(len(cluster.nodes)):
        return
    local, remote = ("plain text", "TLS") if cluster.tls is None else ("TLS", "plain text")
    raise CutOff(
        f"it would be cut off from the other nodes: its cluster.yml allows only {local}, but running nodes ({others}) "
        f"accept only {remote}. To switch, every node must accept both for a while: restart the nodes one at a time "
        "with 'allow_plain_text: true' under 'tls'"
    )
