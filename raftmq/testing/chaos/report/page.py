"""Writes the report of a run as a self-contained HTML page, which needs no network and no scripts."""

from __future__ import annotations

from html import escape
from importlib import resources
from pathlib import Path
from typing import Any

from raftmq.testing.chaos.experiment import Experiment
from raftmq.testing.chaos.fault_targets import TOPIC
from raftmq.testing.chaos.report import application, charts, evidence
from raftmq.testing.chaos.report.summary import MEANINGS, cause, describe_statistics
from raftmq.testing.chaos.verdict import PropertyResult, Verdict
from raftmq.testing.history.history import History

STEPS = 160
"""The approximate number of bars across the page."""
SHORTEST_STEP_US = 200_000
PROGRESS_STEP_US = 1_000_000
EVIDENCE_SHOWN = 5


def write(path: Path, experiment: Experiment, verdict: Verdict, events: History, *, seed: int) -> None:
    """Draw the report of a run into one file."""
    body = [_header_html(experiment, verdict, seed)]
    if events.events:
        body += [
            _figures_html(verdict),
            _charts_html(events),
            _properties_html(verdict),
            _faults_html(verdict),
            _resources_html(verdict.figures),
        ]
    body.append(_reproduction_html(experiment, seed, path))
    style = resources.files(__package__).joinpath("style.css").read_text(encoding="utf-8")
    path.write_text(
        '<!doctype html><html lang="en"><head><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width,initial-scale=1">'
        f"<title>{escape(experiment.name)}: {verdict.level.value}</title><style>{style}</style></head>"
        f"<body><main>{''.join(body)}</main></body></html>\n",
        encoding="utf-8",
    )


def _header_html(experiment: Experiment, verdict: Verdict, seed: int) -> str:
    cluster = experiment.cluster
    facts = (
        f"Nodes: {cluster.nodes}. Replicas per partition: {min(cluster.replicas, cluster.nodes)}. "
        f"The plan was {experiment.duration:g} s with faults and {experiment.settle:g} s without. Seed: {seed}."
    )
    reasons = "".join(f"<p>{escape(reason)}</p>" for reason in verdict.reasons)
    reasons += "".join(f"<p>Warning: {escape(warning)}</p>" for warning in verdict.figures.get("warnings", ()))
    if life := verdict.figures.get("message_life"):
        reasons += f"<p>{escape(life[0])}</p><pre>{escape(chr(10).join(life[1:]))}</pre>"
    return (
        f"<header><div><h1>{escape(experiment.name)}</h1><p>{escape(experiment.shows)}</p>"
        f'<p class="soft">{escape(facts)}</p><p class="soft">{MEANINGS[verdict.level]}</p></div>'
        f'<div class="badge {verdict.level.value}">{verdict.level.value}</div></header>'
        + (f'<div class="reasons">{reasons}</div>' if reasons else "")
    )


def _figures_html(verdict: Verdict) -> str:
    figures = verdict.figures
    shown: list[tuple[str, str]] = []
    if figures["sent"]:
        names = {
            "sent": "records sent",
            "acknowledged": "acknowledged",
            "failed": "failed",
            "unknown": "unknown outcome",
            "polled": "consumed",
        }
        shown += [(label, f"{figures[name]:,}") for name, label in names.items()]
    shown += [(f"finished in {name}", f"{counts['done']:,}") for name, counts in figures.get("application", {}).items()]
    shown.append(("faults that took effect", f"{figures['faults_fired']:,}"))
    cells = "".join(f"<div><b>{value}</b><span>{escape(label)}</span></div>" for label, value in shown)
    return f'<div class="numbers">{cells}</div><p class="soft">{escape(" ".join(describe_statistics(figures)))}</p>'


def _resources_html(figures: dict[str, Any]) -> str:
    rows = "".join(
        f"<tr><td class='word'>node {escape(node)}</td>"
        + "".join(f"<td class='num'>{was:,} → {now:,}</td>" for was, now in zip(before, after, strict=True))
        + "<td></td></tr>"
        for node, (before, after) in figures.get("resources", {}).items()
    )
    heads = "".join(f'<th style="text-align:right">{name}</th>' for name in ("threads", "open files", "MiB"))
    head = f"<tr><th>Before the faults → at the end</th>{heads}<th></th></tr>"
    return f'<h2>Resource usage</h2><table class="narrow">{head}{rows}</table>' if rows else ""


def _charts_html(events: History) -> str:
    step = max(SHORTEST_STEP_US, -(-events.end // STEPS))
    axis = charts.TimeAxis(events.end)
    slices = charts.time_buckets(events, step)
    leaders = charts.leadership_spans(events)
    gaps = charts.unavailability_spans(events)
    windows = events.windows
    if events.process_events and not len(events.sends):  # the application is alone, so the built-in topic is unused
        leaders = {name: spans for name, spans in leaders.items() if not name.startswith(f"{TOPIC}/")}
    nodes = sorted({observation.node for observation in events.observations})
    node_key = "".join(f'<i style="background:var(--n{node % charts.NODE_CLASSES})"></i>node {node}' for node in nodes)
    if any(map(charts.unresponsive_leader_gaps, leaders.values())):
        node_key += '<i class="unheard" style="background:var(--ink)"></i>pale: the leader did not respond'
    longest = max((gap.end - gap.begin for spans in gaps.values() for gap in spans), default=0)
    caption = f"longest: {longest / 1e6:.1f} s" if longest else "did not occur"
    sections = []
    if len(events.sends):
        sections += [
            "<h2>Throughput</h2>",
            _legend_html(
                ("--ok", "acknowledged"), ("--warn", "unknown outcome"), ("--bad", "failed"), ("--fault", "fault")
            ),
            _card(charts.throughput(axis, slices, step, windows)),
            "<h2>Acknowledgement latency</h2>",
            _legend_html(("--n1", "median"), ("--n2", "99th percentile"), ("--fault", "fault")),
            _card(charts.latency(axis, slices, step, windows)),
        ]
        node_key += f'<i style="background:var(--bad)"></i>no acknowledgement for 1 s or more ({caption})'
    if events.progress:
        wide = max(step, PROGRESS_STEP_US)
        sections += [
            "<h2>Application throughput</h2>",
            _legend_html(("--ok", "messages finished, as counted by the broker"), ("--fault", "fault")),
            _card(charts.throughput(axis, application.progress(events, wide), wide, windows)),
        ]
    if events.process_events:
        sections += ["<h2>Application output</h2>", _card(application.draw_output_lanes(axis, events))]
        sections.append(application.timeline_table(events))
    sections += [f'<h2>Leaders</h2><p class="key">{node_key}</p>', _card(charts.lanes(axis, leaders, gaps, windows))]
    return "".join(sections)


def _legend_html(*entries: tuple[str, str]) -> str:
    return '<p class="key">' + "".join(f'<i style="background:var({c})"></i>{text}' for c, text in entries) + "</p>"


def _card(content: str) -> str:
    return f'<div class="card">{content}</div>'


def _properties_html(verdict: Verdict) -> str:
    rows = "".join(_property_html(judged) for judged in verdict.judged)
    return (
        "<h2>Properties</h2><table><tr><th>Property</th><th>Result</th>"
        f'<th style="text-align:right">Cases checked</th><th>Statement</th></tr>{rows}</table>'
    )


def _property_html(judged: PropertyResult) -> str:
    css = judged.word if judged.word in ("violated", "holds") else "empty"
    listed = ""
    if judged.evidence:
        shown = judged.evidence[:EVIDENCE_SHOWN]
        more = f"<li>and {judged.violations - len(shown):,} more</li>" if judged.violations > len(shown) else ""
        listed = "<ul>" + "".join(f"<li>{escape(line)}</li>" for line in shown) + more + "</ul>"
    return (
        f'<tr><td class="word">{judged.name}</td><td class="word {css}">{judged.word}</td>'
        f'<td class="num">{judged.examined:,}</td>'
        f"<td>{escape(judged.statement)}{listed}</td></tr>"
    )


def _faults_html(verdict: Verdict) -> str:
    if not verdict.faults:
        return ""
    rows = "".join(
        f"<tr><td class='word'>{escape(fault['name'])}</td><td class='num'>{fault['injected_s']:.1f} s to "
        f"{fault['healed_s']:.1f} s</td><td class='word {'holds' if fault['fired'] else 'empty'}'>"
        f"{'took effect' if fault['fired'] else 'had no effect'}</td><td>{escape(cause(fault))}</td>"
        f"<td>{evidence.render(fault)}</td></tr>"
        for fault in verdict.faults
    )
    head = "<tr><th>Fault</th><th>Time</th><th>Result</th><th>Injected by</th><th>Evidence</th></tr>"
    return f"<h2>Faults and their proofs</h2><table>{head}{rows}</table>"


def _reproduction_html(experiment: Experiment, seed: int, path: Path) -> str:
    return (
        f"<h2>Reproducing this run</h2><p>To repeat the same fault schedule, run {escape(experiment.name)} with "
        f"<code>--seed {seed}</code>. To check this history again, run "
        f"<code>raftmq chaos check {escape(str(path.parent))}</code>.</p>"
    )
