"""The results of comparing a copy with its source.

A running mirror compares both sides in every pass, and sends its findings with its reports. ``raftmq mirror verify``
and a promotion read them from the destination, so they need no access to the source, and still have the last findings
when the source is lost.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import asdict, dataclass
from enum import StrEnum

from raftmq.core.partition.mirror import FINDING_TEXT_MAX, FINDINGS_MAX
from raftmq.v1 import mirrors_pb2


class Kind(StrEnum):
    """What a finding is about. Users see these names in ``--accept``, in JSON and in metrics."""

    TOPICS = "topics"
    SETTINGS = "settings"
    QUEUE_GROUPS = "queue-groups"
    OFFSETS = "offsets"
    OFFSETS_AHEAD = "offsets-ahead"
    ACKNOWLEDGEMENTS = "acknowledgements"
    DEAD_LETTERS = "dead-letters"
    VIRTUAL_HOSTS = "virtual-hosts"
    EXCHANGES = "exchanges"
    BINDINGS = "bindings"
    POLICIES = "policies"
    USERS = "users"
    ACCESS_KEYS = "access-keys"
    ACLS = "acls"
    QUOTAS = "quotas"
    SECRETS = "secrets"
    APPEND_TIMES = "append-times"
    DELIVERIES = "deliveries"
    DEDUPLICATION = "deduplication"
    TRANSACTIONS = "transactions"
    SHARE_GROUPS = "share-groups"
    SHARE_GROUP_CONFIGS = "share-group-configs"


@dataclass(frozen=True, slots=True, order=True)
class Finding:
    """A difference between a copy and its source, or a limit of the mirror."""

    kind: str
    """A ``Kind``, or one that a newer mirror has added."""
    text: str = ""
    """If a limit has no text, that of ``state_catalog`` applies."""
    topic: str = ""
    """The only topic that is affected, or "" if all may be."""
    group: str = ""
    """The consumer group or queue group that the text names."""
    is_limit: bool = False
    """Whether the mirror leaves this out by design or by the operator's choice. A limit prevents no promotion."""


def to_wire(findings: Iterable[Finding]) -> mirrors_pb2.Comparison:
    """Encode findings, within the size that a node accepts.

    Those that do not fit are counted by kind. The counts name no topic, so no promotion overlooks what they stand for.
    """
    ordered = sorted(set(findings), key=lambda finding: (bool(finding.text), finding.is_limit, finding))
    room = FINDINGS_MAX - 2 * len(Kind)
    rest = [(finding.kind, finding.is_limit) for finding in ordered[room:]]
    ordered[room:] = [
        Finding(kind, f"{rest.count((kind, is_limit)):,} more are not listed", is_limit=is_limit)
        for kind, is_limit in sorted(set(rest))
    ]
    cut = (
        {**asdict(finding), "text": finding.text[:FINDING_TEXT_MAX], "group": finding.group[:FINDING_TEXT_MAX]}
        for finding in ordered
    )
    return mirrors_pb2.Comparison(findings=[mirrors_pb2.Finding(**fields) for fields in cut])


def from_wire(comparison: mirrors_pb2.Comparison) -> tuple[Finding, ...]:
    return tuple(
        Finding(finding.kind, finding.text, finding.topic, finding.group, finding.is_limit)
        for finding in comparison.findings
    )
