"""Describes what a backup lacks, for the commands that write, check, restore and export it."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftmq.node.backup.file_format import LostRecords, MissingPartition
    from raftmq.node.backup.transaction_outcomes import Outcomes


def partial_transaction_warnings(outcomes: Outcomes) -> list[str]:
    """Return warnings about the transactions whose writes may be partly missing from a backup.

    This can happen if the backup is not a consistent cut across its partitions.
    """
    sections = (
        (outcomes.partial, "partial: some partitions or consumer groups lack committed transactions of"),
        (outcomes.unverified, "unverified: the backup cannot prove that it has all writes of the last transactions of"),
    )
    return [f"{text} {', '.join(names)}" for names, text in sections if names]


def transactions_to_json(outcomes: Outcomes) -> dict[str, object]:
    """Return the transactions that a backup holds only in part, or cannot prove to be complete, for ``--json``."""
    return {"partial_transactions": list(outcomes.partial), "unverified_transactions": list(outcomes.unverified)}


def missing_partition_lines(missing: Sequence[MissingPartition]) -> list[str]:
    """Return one line per topic and cause, listing the partitions that are missing from a backup."""
    partitions_by_problem: dict[tuple[str, str], list[int]] = {}
    for absence in missing:
        partitions_by_problem.setdefault((absence.topic, absence.problem), []).append(absence.partition)
    return [
        f"missing: partition{'' if len(numbers) == 1 else 's'} {', '.join(map(str, numbers))} of {topic}: {why}"
        for (topic, why), numbers in partitions_by_problem.items()
    ]


def lost_offset_lines(lost: Sequence[LostRecords]) -> list[str]:
    """Return one line for each range of offsets that a backup lacks."""
    return [
        f"lost: offsets {loss.first_offset} to {loss.next_offset - 1} of partition {loss.partition} of {loss.topic}, "
        "whose tiered objects were missing or damaged"
        for loss in lost
    ]


def format_time(time_ms: int) -> str:
    return f"{datetime.fromtimestamp(time_ms // 1000, UTC):%Y-%m-%d %H:%M:%S} UTC"
