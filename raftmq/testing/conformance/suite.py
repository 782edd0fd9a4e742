"""Builds the suite's experiments around a client's program, and runs them."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from raftmq.config.loader import parse_yaml
from raftmq.testing.chaos import engine
from raftmq.testing.chaos.engine import Settings
from raftmq.testing.chaos.experiment import Experiment
from raftmq.testing.chaos.live_view import ProgressView
from raftmq.testing.chaos.report import page
from raftmq.testing.chaos.verdict import REPORT_FILE, VERDICT_FILE, RunOutcome, Verdict
from raftmq.testing.conformance import referee
from raftmq.testing.history.history import History
from raftmq.testing.history.properties.check_result import Findings, format_seconds
from raftmq.testing.history.properties.recovery_limits import judge_time

EXPERIMENTS = {file.stem: file for file in sorted(Path(__file__).with_name("experiments").glob("*.yml"))}
FAILOVER_S = 10
"""The time within which a client must work again although a fault continues. An election takes up to three seconds,
and a silent node holds a long poll for up to seven."""
_WITH_OUTPUT_FILE = ["sh", "-c", 'exec "$@" >> "$RAFTMQ_CHAOS_DIR/$RAFTMQ_CHAOS_PROCESS"', "sh"]
_WITH_ONE_ADDRESS = ["sh", "-c", 'RAFTMQ_BOOTSTRAP=$(echo "$RAFTMQ_BOOTSTRAP" | cut -d, -f1) exec "$@"', "sh"]


def load(name: str, program: Sequence[str], directory: Path) -> Experiment:
    """Return one of EXPERIMENTS with `program` as its application, which runs in `directory`."""
    document: Any = parse_yaml(EXPERIMENTS[name].read_text(encoding="utf-8"))
    run_referee = ["${RAFTMQ_CHAOS_PYTHON}", "-m", referee.__name__]
    command = [*_WITH_OUTPUT_FILE, *(_WITH_ONE_ADDRESS if name == "one-address" else ()), *program]
    processes = [
        {"name": "produce", "command": [*command, "produce"], "role": "producer"},
        {"name": "work", "command": [*command, "work"], "instances": 2},
        {"name": "consume", "command": [*command, "consume"], "instances": 2},
    ]
    if step := referee.STEPS_BESIDE.get(name):
        processes.append({"name": "referee", "command": [*run_referee, step, name], "role": "producer"})
    document["application"] |= {
        "directory": str(directory),
        "setup": [*run_referee, "setup", name],
        "check": [*run_referee, "check", name],
        "processes": processes,
        "queues": [{"topic": referee.TOPIC, "group": referee.QUEUE_GROUP}],
        "groups": [referee.CONSUMER_GROUP],
    }
    return Experiment.model_validate({"name": name, "settle": 2} | document)


async def run(experiment: Experiment, settings: Settings, view: ProgressView) -> Verdict:
    """Run an experiment of the suite, and write its verdict and report to the folder of `settings`."""
    verdict, history = await engine.run(experiment, settings, view)
    if verdict.level is RunOutcome.PASS:
        findings = check_failover(history)
        if findings.violations:
            level = RunOutcome.FAIL
        elif findings.unclear:
            level = RunOutcome.INVALID
        else:
            level = RunOutcome.PASS
        verdict = replace(verdict, level=level, reasons=(*findings.violations, *findings.unclear))
        (settings.folder / VERDICT_FILE).write_text(json.dumps(verdict.as_json(), indent=1) + "\n")
    page.write(settings.folder / REPORT_FILE, experiment, verdict, history, seed=settings.seed)
    return verdict


def check_failover(history: History) -> Findings:
    """Check that the queue and the group advance at the end of each long fault.

    Any chaos experiment checks that an application resumes after a fault. That alone would pass a client that merely
    waits for its node to return.
    """
    findings = Findings()
    for injected, healed in history.fault_spans:
        due = injected + FAILOVER_S * 1_000_000
        for source, samples in history.progress.items() if healed > due + 1_000_000 else ():
            findings.examined += 1
            # The first seconds do not count, because the messages that were already on their way are processed then.
            counts = [sample.processed_count for sample in samples if (injected + due) / 2 <= sample.time <= healed]
            if len(counts) < 2:
                findings.unclear.append(
                    f"{source} could not be observed during the fault at {format_seconds(injected)}"
                )
            elif counts[-1] == counts[0]:
                violation = (
                    f"failover: {source} made no progress until the fault at {format_seconds(injected)} was healed"
                )
                judge_time(history, findings, violation, injected, healed, FAILOVER_S)
    return findings
