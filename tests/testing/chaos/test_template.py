"""Runs the template of ``raftmq chaos new --application`` against a faulty and a correct worker of each protocol."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
import yaml

from raftmq.testing.chaos import template
from raftmq.testing.chaos.experiment import Experiment, parse
from raftmq.testing.chaos.verdict import RunOutcome
from tests.testing.chaos import short_runs

APPLICATION = Path(__file__).with_name("ledger_app.py")
SOURCES = {
    "grpc": {},
    "kafka": {"queues": [], "groups": ["billing"]},
    "amqp": {"queues": [{"amqp": "orders"}]},
    "sqs": {"queues": [{"sqs": "orders"}]},
}


def filled_in(protocol: str, worker: str) -> Experiment:
    """Return the template with the commands and names that a user would enter. The faults stay as they are."""
    document = yaml.safe_load(template.render("ledger", application=True))
    command = [sys.executable, str(APPLICATION), protocol]
    application = document["application"]
    application |= {"setup": [*command, "setup"], "check": [*command, "check"], **SOURCES[protocol]}
    for process, argument in zip(application["processes"], ("send", worker), strict=True):
        process["command"] = [*command, argument]
    document["faults"][0]["topic"] = "orders"
    return parse(yaml.safe_dump(document | {"settle": 2}), source="ledger.yml")


@pytest.mark.slow
@pytest.mark.integration
@pytest.mark.parametrize("protocol", SOURCES)
async def test_chaos_template_fails_a_worker_that_acks_before_it_commits(tmp_path: Path, protocol: str) -> None:
    _, verdict, _ = await short_runs.run(filled_in(protocol, "early"), tmp_path)
    assert verdict.level is RunOutcome.FAIL, verdict.reasons
    (violated,) = (judged for judged in verdict.judged if judged.violations)
    assert violated.name == "application-check"
    title, *steps = verdict.figures["message_life"]
    assert title.split("'")[1] in violated.evidence[0].split()
    ack, kill = sorted(steps[-3:-1], key=lambda step: step.endswith("killed"))  # an ack can be in flight at the kill
    assert "acknowledged" in ack
    assert kill.endswith("killed")


@pytest.mark.slow
@pytest.mark.integration
@pytest.mark.parametrize("protocol", SOURCES)
async def test_chaos_template_passes_a_worker_that_commits_before_it_acks(tmp_path: Path, protocol: str) -> None:
    _, verdict, _ = await short_runs.run(filled_in(protocol, "correct"), tmp_path)
    assert verdict.level is RunOutcome.PASS, verdict.reasons
    assert "message_life" not in verdict.figures
    (counts,) = verdict.figures["application"].values()
    assert counts["takeover_ms"] == (6_000 if protocol == "kafka" else 0)
