"""Formats a verdict for the terminal."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from raftmq.testing.chaos.verdict import REPORT_FILE, RunOutcome, Verdict

STYLES = {
    RunOutcome.PASS: "bold green",
    RunOutcome.FAIL: "bold red",
    RunOutcome.INVALID: "bold yellow",
    RunOutcome.UNAVAILABLE: "bold",
}
MEANINGS = {
    RunOutcome.PASS: "PASS means that the faults took effect, and that every property was checked and holds.",
    RunOutcome.FAIL: "FAIL means that a property is violated.",
    RunOutcome.INVALID: "INVALID means that no violation was found, but that the run proves nothing.",
    RunOutcome.UNAVAILABLE: "UNAVAILABLE means that this machine cannot run the experiment.",
}
EVIDENCE_SHOWN = 3

UNOBSERVED_S = 3
"""A longer time between two samples of an application's progress is worth a mention."""


def render(verdict: Verdict, folder: Path) -> RenderableType:
    parts: list[RenderableType] = [
        table for table in (_faults_table(verdict), _properties_table(verdict)) if table.row_count
    ]
    figures = verdict.figures
    if figures:
        parts += map(Text, describe_statistics(figures))
    parts.append(Text(f"{verdict.experiment}: {verdict.level.value}", style=STYLES[verdict.level]))
    parts += [Text(f"  {reason}") for reason in verdict.reasons]
    parts += [Text(f"  warning: {warning}", style="yellow") for warning in figures.get("warnings", ())]
    if verdict.level in (RunOutcome.INVALID, RunOutcome.UNAVAILABLE):
        parts.append(Text(MEANINGS[verdict.level], style="dim"))
    parts += map(Text, figures.get("message_life", ()))
    if figures:
        parts.append(Text(f"report: {folder / REPORT_FILE}", style="dim"))
    return Group(*parts)


def describe_statistics(figures: dict[str, Any]) -> list[str]:
    """Describe a run's statistics in sentences. Runs recorded by an earlier version may lack some statistics."""
    lines = []
    if figures["sent"]:
        lines.append(
            f"Clients sent {figures['sent']:,} records: {figures['acknowledged']:,} were acknowledged, "
            f"{figures['failed']:,} failed, and {figures['unknown']:,} had an unknown outcome. "
            f"Consumers received {figures['polled']:,}."
        )
    lines += _describe_rates(figures.get("rates", {}))
    if (outage := figures.get("unavailable_in_faults_s")) is not None:
        lines.append(f"During the faults, no partition went over {outage:g} s without an acknowledgement.")
        if (whole := figures.get("unavailable_s", 0)) > outage:
            lines.append(f"Counting the time outside the faults too, the longest such wait was {whole:g} s.")
    if waits := figures.get("waits"):
        longest = waits[0]
        lines.append(
            f"The longest wait during a fault was {longest['waited_s']:g} s: {longest['client']} waited "
            f"{longest['purpose']} from {longest['began_s']:g} s on."
        )
    if elections := figures.get("elections"):
        counts = elections.values()
        most = f", at most {max(counts)} in one partition" if any(counts) else ""
        lines.append(f"From the first fault on, the nodes' terms show {_format_count(sum(counts), 'election')}{most}.")
    for name, what in (("leader_after_heal_s", "a leader"), ("acknowledged_after_heal_s", "acknowledged a record")):
        if name in figures and figures[name] is None:
            lines.append(f"After the last fault, not every partition had {what} by the end of the run.")
        elif name in figures:
            lines.append(f"After the last fault, every partition had {what} within {figures[name]:.1f} s.")
    if (before := figures.get("p99_before_ms")) is not None:
        back = figures["p99_back_after_s"]
        limit = f"{figures.get('p99_limit_ms', 2 * before):,g} ms"
        lines.append(
            f"The p99 latency was {before:,g} ms without faults, and "
            + (
                f"stayed above {limit}."
                if back is None
                else f"was below {limit} again {back:g} s after the last fault."
            )
        )
    for source, counts in figures.get("application", {}).items():
        lines += _describe_application_counts(source, counts)
    if "restore_points" in (storage := figures.get("storage", {})):
        lines.append(
            f"Each node began with at least {storage['filled_bytes'] / 1e6:,.0f} MB, and {storage['bulk_records']:,} "
            f"bulk records were acknowledged. The backup took "
            f"{_format_count(storage['restore_points'], 'restore point')} after any upgrade, and tiered topics had "
            f"{sum(storage['tiered_bytes']) / 1e6:,.0f} MB in the bucket."
        )
    if storage.get("joined_late"):
        lines.append("Tiered storage, the backup and the mirror only joined after the last upgrade.")
    if stalled := figures.get("stalled_s"):
        lines.append(
            f"A lack of free cores on this machine delayed a node or the experiment for {stalled:g} s of "
            f"{figures['seconds']:g} s."
        )
    return lines


def _describe_rates(rates: dict[str, dict[str, Any]]) -> list[str]:
    """Describe each measured rate, and the fixed rates together."""
    lines = []
    measured = sum("capacities" in rate for rate in rates.values())
    for name, rate in rates.items():
        if "capacities" in rate:
            which = f" from the experiment's {name}" if measured > 1 else ""
            capacities = ", then ".join(f"{capacity:,}" for capacity in rate["capacities"])
            load = "At full load" if rate["multiple"] == 1 else f"At {rate['multiple']:g} times that"
            lines.append(
                f"The nodes could carry {capacities} records/s{which}. {load}, they "
                f"acknowledged {rate['reached']:,.0f} records/s, and {rate['without_faults']:,.0f} between faults."
                + (" The producers skipped the records for which they had no room." if rate["multiple"] > 1 else "")
            )
    if fixed := [rate for rate in rates.values() if "capacities" not in rate]:
        planned, reached = (sum(rate[key] for rate in fixed) for key in ("planned", "reached"))
        lines.append(f"The workloads with a fixed rate reached {reached:,.0f} of {planned:,.0f} records/s.")
    return lines


def _describe_application_counts(source: str, counts: dict[str, Any]) -> list[str]:
    lines = []
    if source.startswith("queue "):
        lines.append(
            f"In {source}, the application acknowledged {_format_count(counts['acknowledged'], 'message')}, and left "
            f"{_format_count(counts.get('dead_letters', 0), 'dead letter')}. Messages were redelivered after "
            f"{_format_count(counts['expired_leases'], 'expired lease')} and "
            f"{_format_count(counts['retries'], 'reported failure')}."
        )
    delays = counts["resumed_after_s"] if counts.get("processed", True) else []
    if None in delays:
        lines.append(f"Processing of {source} did not resume after a fault.")
    elif delays:
        lines.append(f"After the end of each fault, processing of {source} resumed within {max(delays):g} s.")
        if (unobserved_s := counts.get("unobserved_s", 0)) >= UNOBSERVED_S:
            lines.append(f"It may have been sooner, because its counts could not be read for {unobserved_s:g} s.")
    if takeover := counts.get("takeover"):
        lines.append(takeover)
    return lines


def _format_count(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def _faults_table(verdict: Verdict) -> Table:
    table = Table("FAULT", "FROM", "TO", "TOOK EFFECT", "INJECTED BY", box=None, pad_edge=False)
    for fault in verdict.faults:
        table.add_row(
            Text(fault["name"]),
            f"{fault['injected_s']:.1f} s",
            f"{fault['healed_s']:.1f} s",
            "yes" if fault["fired"] else "NO",
            Text(cause(fault)),
        )
    return table


def cause(fault: dict[str, Any]) -> str:
    """Return the mechanism that injected a fault or, for an aimed kill, the call that fired it."""
    if (call := fault["evidence"].get("call")) is None:
        return str(fault.get("means", ""))
    group = f" in group {call['group']}" if call["group"] else ""
    return f"a call of {call['process']}{group}, for {call['partition']} offset {call['offset']}"


def _properties_table(verdict: Verdict) -> Table:
    """List the properties. For an application, those of the broker that hold share the last row."""
    table = Table("PROPERTY", "RESULT", "CASES CHECKED", "", box=None, pad_edge=False)
    others = [judged for judged in verdict.judged if not judged.name.startswith("application-")]
    merged = [judged for judged in others if judged.word == "holds"] if len(others) < len(verdict.judged) else []
    for judged in verdict.judged:
        if judged not in merged:
            word = Text(judged.word, style={"violated": "red", "holds": "green"}.get(judged.word, "yellow"))
            table.add_row(judged.name, word, f"{judged.examined:,}", Text("\n".join(judged.evidence[:EVIDENCE_SHOWN])))
    if merged:
        note = Text("raftmq's own guarantees, which the report lists", style="dim")
        table.add_row(
            "the broker", Text("holds", style="green"), f"{sum(result.examined for result in merged):,}", note
        )
    return table
