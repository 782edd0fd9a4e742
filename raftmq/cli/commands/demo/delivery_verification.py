"""Verifies that the demo lost, duplicated and reordered no records.

The properties of ``raftmq.testing.history`` are applied to the acknowledged records, the records read back, and the
replicas' state. Each ``Check`` carries its evidence, and the tests show that each can fail.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from raftmq.common.frozen_dataclass import frozen
from raftmq.testing.history.history import FOREIGN, History, ReplicaFingerprint
from raftmq.testing.history.properties.check_result import Findings
from raftmq.testing.history.properties.log_integrity import (
    no_duplicate,
    no_lost_write,
    no_phantom,
    offset_agreement,
    replicas_equal,
)
from raftmq.testing.history.properties.order import producer_order
from raftmq.testing.history.properties.recovery_limits import Bounds

SHOWN = 3
"""The number of violations that a failed check lists."""


@dataclass(slots=True)
class SentRecord:
    """A record from the input. ``offset`` is -1 until the record is acknowledged."""

    row: int
    key: bytes | None
    digest: bytes
    partition: int = 0
    offset: int = -1


class ReadRecord(NamedTuple):
    """A record that the consumer returned."""

    partition: int
    offset: int
    row: int
    key: bytes | None
    digest: bytes


@frozen
class Check:
    """The result of one check, with its evidence."""

    name: str
    passed: bool
    evidence: str


def report(title: str, figures: Iterable[tuple[str, str]], checks: Sequence[Check], claim: str) -> RenderableType:
    """Render a run's figures and checks as tables, followed by `claim` if all checks passed."""
    measured = Table(title=title, title_justify="left", show_header=False)
    measured.add_column()
    measured.add_column(justify="right")
    for label, value in figures:
        measured.add_row(label, value)
    verdicts = Table(title="checks", title_justify="left", show_header=False)
    for check in checks:
        mark = Text("passed", style="green") if check.passed else Text("FAILED", style="bold red")
        verdicts.add_row(check.name, mark, Text(check.evidence))
    if all(check.passed for check in checks):
        return Group(measured, verdicts, Text(f"PASSED: {claim}", style="bold green"))
    return Group(measured, verdicts, Text("FAILED: see the checks above", style="bold red"))


def digest(value: bytes | None) -> bytes:
    """Hash a value to eight bytes, so that corruption is detected without keeping all values."""
    return hashlib.blake2b(value or b"", digest_size=8).digest()


def verify_delivery(
    rows: int,
    sent: Sequence[SentRecord],
    read: Sequence[ReadRecord],
    replicas: Sequence[ReplicaFingerprint],
    nodes: Iterable[int],
) -> tuple[Check, ...]:
    """Check that all `rows` were acknowledged and read back once, unchanged and in order, and that replicas match."""
    acknowledged = [record for record in sent if record.offset >= 0]
    history = _build_history(acknowledged, read, replicas)
    missing = sorted(set(range(rows)) - {record.row for record in acknowledged})
    keys: dict[bytes, set[int]] = {}
    for record in acknowledged:
        if record.key is not None:
            keys.setdefault(record.key, set()).add(record.partition)
    apart = [f"key {key.decode(errors='replace')} is in several partitions" for key, at in keys.items() if len(at) > 1]
    count = f"{len(read):,} records read"
    lost = partial(no_lost_write, bounds=Bounds())
    return (
        _check_from_violations("all acknowledged", [f"row {row}" for row in missing], f"{rows:,} rows"),
        _check_properties(
            "nothing lost", history, (lost,), f"{len(acknowledged):,} acknowledged, all read back unchanged"
        ),
        _check_properties("nothing twice", history, (no_duplicate, offset_agreement), f"{count}, no row twice"),
        _check_properties("nothing foreign", history, (no_phantom,), f"{count}, each of which was sent"),
        _check_properties("each key in row order", history, (producer_order,), f"{len(keys):,} keys in order", apart),
        _check_properties(
            "replicas equal",
            history,
            (replicas_equal,),
            _format_compared_replicas(replicas),
            _missing_replica_problems(replicas, nodes),
        ),
    )


def _build_history(
    sent: Sequence[SentRecord], read: Sequence[ReadRecord], replicas: Sequence[ReplicaFingerprint]
) -> History:
    """Convert the sent and consumed records to the history that is checked for loss, duplicates and reordering.

    Each key counts as a client with ordered records, and an altered record counts as one that was never sent.
    """
    history = History(replicas=list(replicas))
    contents = {}
    for record in sent:
        contents[record.row] = record.key, record.digest
        client = f"row {record.row}" if record.key is None else f"key {record.key.decode(errors='replace')}"
        history.add_send(client, f"{record.partition}", record.row, record.offset)
        history.texts[record.row] = f"row {record.row}"
    for stored in sorted(read, key=lambda record: (record.partition, record.offset)):
        is_same = contents.get(stored.row) == (stored.key, stored.digest)
        history.append_to_final_log(f"{stored.partition}", stored.offset, stored.row if is_same else FOREIGN)
    return history


def _format_compared_replicas(replicas: Sequence[ReplicaFingerprint]) -> str:
    ends = {replica.partition: replica.log_index for replica in replicas}
    return f"partition (at log index): {', '.join(f'{name} at {index:,}' for name, index in sorted(ends.items()))}"


def _missing_replica_problems(replicas: Sequence[ReplicaFingerprint], nodes: Iterable[int]) -> list[str]:
    """Return one problem description for each replica that is empty or missing from its node's report."""
    reported = {(replica.node, replica.partition) for replica in replicas}
    partitions = sorted({partition for _, partition in reported})
    silent = [
        f"node {node} does not report {name}" for node in nodes for name in partitions if (node, name) not in reported
    ]
    return silent + [
        f"{replica.partition}: node {replica.node} is empty"
        for replica in replicas
        if not (replica.log_index and replica.chain)
    ]


def _check_properties(
    name: str,
    history: History,
    properties: Sequence[Callable[[History], Findings]],
    evidence: str,
    violations: Sequence[str] = (),
) -> Check:
    """Run the consistency checks in `properties` on the demo's recorded sends and reads, and return one result that
    fails if they find a violation or `violations` is not empty.
    """
    findings = [check(history) for check in properties]
    return _check_from_violations(
        name, [*violations, *(violation for finding in findings for violation in finding.violations)], evidence
    )


def _check_from_violations(name: str, violations: Sequence[str], evidence: str) -> Check:
    if not violations:
        return Check(name, True, evidence)
    more = ", ..." if len(violations) > SHOWN else ""
    return Check(name, False, f"{len(violations):,}: {', '.join(violations[:SHOWN])}{more}")
