"""Bugs of mirrors, which leave a standby different from its source without a report."""

from __future__ import annotations

from raftmq.mirror import definitions, raftmq_source
from tests.mutants.table import Patch, instead, mutant

AREA = "mirrors"
SWITCH = (
    "tests/mirror/test_switchover_model.py",
    "test_after_random_operations_a_mirror_equals_its_source_or_promotion_reports_the_difference",
)


@mutant(AREA, *SWITCH)
def mirror_ignores_bindings(patch: Patch) -> None:
    """A mirror neither copies nor compares bindings, so the standby drops what is published to its exchanges."""

    @instead(patch, definitions.Bindings, "export")
    async def export(original, *arguments):
        return {}


@mutant(AREA, *SWITCH)
def mirror_drops_delays(patch: Patch) -> None:
    """A copied record loses its delivery time, so the standby delivers a scheduled message at once."""

    @instead(patch, raftmq_source, "_encode_source_record")
    def encode(original, topic, record, append_time_ms):
        record.ClearField("deliver_at_ms")
        return original(topic, record, append_time_ms)
