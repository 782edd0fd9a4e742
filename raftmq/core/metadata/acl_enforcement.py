"""Remembers that a cluster enforces ACLs, so that no node can open it by starting without them. It does no I/O.

ACLs become required once every node runs with a ``permissions`` section, which lets a rolling restart turn them on.
They stay required until an administrator says otherwise.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Protocol

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import BootCount, NodeId


class _Node(Protocol):
    @property
    def boot_count(self) -> BootCount: ...


@frozen
class NodeBoot:
    """One start of a node. Its configuration does not change until the next."""

    node: NodeId
    boot_count: BootCount


@frozen
class AclEnforcementSet:
    """The event that replaces the state of ACL enforcement. The metadata image stores this event as that state."""

    is_required: bool = False
    enforcing: tuple[NodeBoot, ...] = ()
    """The nodes that have reported a ``permissions`` section, while ACLs are not required yet."""
    released: tuple[NodeBoot, ...] = ()
    """The nodes that were running when an administrator ended the requirement. Their reports do not renew it."""


NOT_REQUIRED = AclEnforcementSet()


def report_enforcement(
    state: AclEnforcementSet, nodes: Mapping[NodeId, _Node], reporter: NodeBoot
) -> Sequence[AclEnforcementSet]:
    """Record that `reporter` enforces ACLs, and require them if all `nodes` now do."""
    if state.is_required or reporter in state.released:
        return []
    running = _running(nodes)
    if reporter not in running:
        return []
    enforcing = tuple(boot for boot in running if boot == reporter or boot in state.enforcing)
    if enforcing == running:
        return [AclEnforcementSet(is_required=True)]
    return [] if reporter in state.enforcing else [replace(state, enforcing=enforcing)]


def release_enforcement(
    state: AclEnforcementSet, nodes: Mapping[NodeId, _Node], decider: NodeBoot
) -> Sequence[AclEnforcementSet]:
    """Let nodes start without ACLs, until all of them have started with ACLs again.

    `decider` is the node that serves the request. Just after a start, `nodes` may not show its present boot yet.
    """
    released = AclEnforcementSet(released=tuple(dict.fromkeys((*_running(nodes), decider))))
    return [] if state == released else [released]


def _running(nodes: Mapping[NodeId, _Node]) -> tuple[NodeBoot, ...]:
    return tuple(NodeBoot(node, nodes[node].boot_count) for node in sorted(nodes))
