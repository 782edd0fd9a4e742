"""Presents the comparison of mirrored topics with their source, for ``raftmq mirror verify`` and ``promote``."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import asdict, dataclass, replace

from rich.console import RenderableType
from rich.text import Text

from raftmq.cli import output
from raftmq.mirror.findings import Finding
from raftmq.mirror.promotion import MirrorWaitResult, has_comparison
from raftmq.mirror.state_catalog import explain

ALL_KINDS = "all"
ROWS_SHOWN = 20
NAMES_SHOWN = 5


@dataclass(frozen=True)
class Verdict:
    confirmation: MirrorWaitResult
    findings: Sequence[Finding]
    accepted: Collection[str]
    """The kinds of differences that the operator accepts."""
    is_source_live: bool

    @property
    def differences(self) -> list[Finding]:
        return [finding for finding in self.findings if not finding.is_limit]

    @property
    def limits(self) -> list[Finding]:
        return [replace(finding, text=explain(finding)) for finding in self.findings if finding.is_limit]

    @property
    def unaccepted_differences(self) -> list[Finding]:
        return [
            finding
            for finding in self.differences
            if finding.kind not in self.accepted and ALL_KINDS not in self.accepted
        ]

    def format_summary(self) -> str:
        names = _format_some_names(finding.topic or finding.kind for finding in self.unaccepted_differences)
        return (
            f"the copy has {output.format_count(len(self.unaccepted_differences), 'difference')} from its source, in "
            f"{names}"
        )

    def format_unreported_topics(self) -> str:
        return f" (no report for {_format_some_names(self.confirmation.silent)})" if self.confirmation.silent else ""

    def format_accept_flags(self) -> str:
        return " ".join(
            f"--accept {kind}" for kind in sorted({finding.kind for finding in self.unaccepted_differences})
        )

    def to_json(self) -> dict[str, object]:
        topics = self.confirmation.topics
        return {
            "complete": self.confirmation.is_confirmed and not self.differences,
            "compared": has_comparison(topics),
            "topics": [{key: value for key, value in asdict(topic).items() if key != "findings"} for topic in topics],
            "differences": [asdict(finding) for finding in self.differences],
            "limits": [asdict(finding) for finding in self.limits],
        }

    def render(self, *closing: str) -> RenderableType:
        topics, is_confirmed, _ = self.confirmation
        rows = [
            (topic.topic, len(topic.partitions), f"{topic.lag:,}", format_age(topic.report_age_ms)) for topic in topics
        ]
        missing = [
            f"{topic.topic}/{partition.partition}: "
            + (
                f"unknown ({partition.error})"
                if partition.error
                else f"offsets {partition.end_offset} to {partition.source_end_offset - 1}"
            )
            for topic in topics
            for partition in topic.partitions
            if partition.error or partition.lag
        ]
        lines = [
            *_section_lines("Not copied yet:", _truncate_lines(missing)),
            *_section_lines(
                "Differences:" if is_confirmed else "Last known differences:", _format_findings(self.differences)
            ),
            *_section_lines("Limits of this mirror:", _truncate_lines(_format_findings(self.limits))),
            *self._conclusion_lines(),
            *closing,
        ]
        table = output.table("", ("topic", "#partitions", "#not copied", "last report"), rows)
        return output.stack_vertically(table, Text("\n".join(map(output.make_printable, lines))))

    def _conclusion_lines(self) -> Iterable[str]:
        topics, is_confirmed, _ = self.confirmation
        if not is_confirmed:
            yield "Whatever changed in the source after the last report is not listed here, and may be missing too."
        if not has_comparison(topics):
            yield (
                "No comparison is known for some topics, because the mirror has not reported one. "
                "Check exchanges, bindings and policies yourself."
            )
        elif is_confirmed and not self.differences:
            until = " up to the start of this check" if self.is_source_live else ""
            yield f"Everything is copied{until}, apart from the limits above."


def format_age(age_ms: int | None) -> str:
    return "never" if age_ms is None else f"{age_ms / 1000:,.0f} s ago"


def _format_findings(findings: Iterable[Finding]) -> list[str]:
    return [f"{finding.kind}: {finding.text}" for finding in findings]


def _section_lines(title: str, lines: Sequence[str]) -> list[str]:
    return [title, *(f"  {line}" for line in lines)] if lines else []


def _truncate_lines(lines: list[str]) -> list[str]:
    more = len(lines) - ROWS_SHOWN
    return [*lines[:ROWS_SHOWN], f"and {more:,} more, which --json lists"] if more > 0 else lines


def _format_some_names(names: Iterable[str]) -> str:
    distinct = sorted(set(names))
    return ", ".join(distinct[:NAMES_SHOWN]) + (" and others" if len(distinct) > NAMES_SHOWN else "")
