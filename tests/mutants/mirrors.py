"""Bugs of mirrors, which leave a standby different from its source without a report."""

from __future__ import annotations

from raftmq.mirror import definitions, raftmq_source
from tests.mutants.table import Patch, instead, mutant

AREA = "mirrors"
SWITCH = (
    "tests/mirror/test_generated_switch.py",
    "test_a_copy_equals_its_source_or_the_promotion_says_how_it_differs",
)


@mutant(AREA, *SWITCH)
def mirror_ignores_bindings(patch: Patch) -> None:
    """A mirror neither copies nor compares bindings, so the standby drops what is published to its exchanges."""

    @instead(patch, definitions.Bindings, "export")
    async def export(original, *arguments):
        return {}


@mutant(AREA, *SWITCH)
def mirror_skips_a_queued_message(patch: Patch) -> None:
    """A queue of the standby continues one offset after the source's first unfinished message."""

    @instead(patch, raftmq_source, "_position")
    def position(original, counts, end, *more):
        counts.lowest_unfinished = min(end, counts.lowest_unfinished + 1)
        return original(counts, end, *more)
