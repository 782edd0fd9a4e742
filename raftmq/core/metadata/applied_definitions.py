"""Remembers which entries of definitions files the cluster has had, so that a start creates each only once.

An entry is never forgotten. Otherwise a node with an outdated file would bring back what was deleted since.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from raftmq.common.frozen_dataclass import frozen
from raftmq.core.metadata.immutable_maps import with_changes

AppliedDefinitions = Mapping[str, bool]
"""Maps the digest of each entry's identity to True. Unlike a set, a mapping is shared between images."""


@frozen
class DefinitionsApplied:
    digests: tuple[str, ...]


def record_definitions(applied: AppliedDefinitions, digests: Iterable[str]) -> Sequence[DefinitionsApplied]:
    new = sorted({digest for digest in digests if digest not in applied})
    return [DefinitionsApplied(tuple(new))] if new else []


def replay_definitions(applied: AppliedDefinitions, event: DefinitionsApplied) -> AppliedDefinitions:
    return with_changes(applied, dict.fromkeys(event.digests, True))
