"""Bugs of topics that keep the newest record of each key."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from raftmq.replica import compaction
from raftmq.replica.base import FoldOrder
from raftmq.replica.folding import Folding
from tests.mutants.table import Patch, instead, mutant

AREA = "compaction"


@mutant(AREA)
def deletions_go_at_once(patch: Patch) -> None:
    """A deletion goes with the next compaction, however long its topic keeps them"""
    patch.setattr(compaction, "old_deletions", lambda fold, *times: fold.before)


@mutant(AREA)
def aborted_records_replace(patch: Patch) -> None:
    """Records of a transaction that was aborted are taken for the newest of their keys"""

    @instead(patch, Folding, "_moving")
    def moving(order: Any, *rest: Any) -> FoldOrder:
        return replace(order(*rest), aborted=())
