"""Tests that a verdict judges each client, and an application, while a fault lasts."""

from __future__ import annotations

from itertools import permutations
from typing import Any

import pytest

from raftmq.testing.chaos import wait_limits
from raftmq.testing.chaos.experiment import Experiment
from raftmq.testing.chaos.report.summary import describe_statistics
from raftmq.testing.chaos.verdict import RunOutcome, Verdict, judge
from raftmq.testing.history.history import NEVER
from raftmq.testing.history.jsonl_recorder import history_from_events
from tests.support.chaos.verdict import FIRED
from tests.testing.history.events import Events, P, client, fault, final, history, machine, poll, send

SECOND = 1_000_000
ONE_LINK = [(1, 2), (2, 1)]
ISOLATED = [*ONE_LINK, (1, 3), (3, 1)]
NO_RELAYS = {"limits": {"relayed_connections": 0}}
APPLICATION = {"processes": [{"name": "worker", "command": "true"}], "groups": ["billing"]}
WRITTEN = send(1, 1, t=5 * SECOND, until=6 * SECOND, offset=0, by="other")
QUEUE = [{"t": 0, "f": "queue", "queue": "q", "attempts_max": 0, "ordered": False}]
MESSAGE = {"queue": "q", "client": "w", "partition": P, "offset": 0, "lease": 1}


def build_experiment(**keys: Any) -> Experiment:
    return Experiment.model_validate({"name": "x", "shows": "y", **keys})


def log_fault(begin: int = 5, end: int = 25, **lost: Any) -> dict[str, Any]:
    disruption = {"disruption": {"nodes": [], "links": []} | lost} if lost else {}
    return FIRED | {"injected_s": begin, "healed_s": end} | disruption


def judge_cut(*parts: Events, **keys: Any) -> Verdict:
    events = history_from_events(history(*parts, fault(5 * SECOND, 25 * SECOND)))
    return judge(build_experiment(**keys), events, [log_fault(links=ONE_LINK)])


def read_result(verdict: Verdict) -> str | None:
    return next((one.word for one in verdict.judged if one.name in ("client-progress", "application-progress")), None)


def deliver(t: int) -> Events:
    return [{"t": t, "f": "deliver", **MESSAGE, "attempt": 1, "failures": 0, "value": 1, "key": "", "left": 0}]


def stall_writer(until: int) -> list[Events]:
    others = [send(n, n, t=n * SECOND, until=n * SECOND + 9, by="b") for n in range(5, 25)]
    return [client("a", writer="a"), client("b", writer="b"), send(1, 1, t=6 * SECOND, until=until), *others]


def stall_restarted_writer(until: int) -> list[Events]:
    lost = send(1, 1, t=6 * SECOND, until=12 * SECOND, outcome="info")
    return [client("a", writer="a"), client("a 2", writer="a"), lost, send(2, 2, t=12 * SECOND, until=until, by="a 2")]


def stall_reader(until: int) -> list[Events]:
    return [WRITTEN, poll(0, 1, t=6 * SECOND, by="quick"), poll(0, 1, t=until)]


def stall_group(until: int) -> list[Events]:
    given = {"t": until, "f": "given", "group": "g", "member": "m", "partition": P, "offset": 0, "next": 1}
    return [WRITTEN, final(1), [given]]


def stall_requests(until: int) -> list[Events]:
    times = range(6 * SECOND, until + 1, SECOND // 2)
    return [[{"t": t, "f": "attempt", "client": "a", "invoked": t, "ok": t == until} for t in times]]


def stall_queue(until: int) -> list[Events]:
    return [WRITTEN, QUEUE, deliver(until)]


def stall_worker(until: int) -> list[Events]:
    ack = {"t": 6 * SECOND, "f": "verdict", "type": "invoke", "op": 2, **MESSAGE, "verdict": "ack"}
    return [WRITTEN, QUEUE, deliver(6 * SECOND), [ack, {"t": until, "f": "verdict", "type": "ok", "op": 2}]]


@pytest.mark.parametrize(
    "stall",
    [stall_writer, stall_restarted_writer, stall_reader, stall_group, stall_requests, stall_queue, stall_worker],
)
@pytest.mark.parametrize(("waited_s", "result"), [(9, "holds"), (11, "violated")])
def test_each_kind_of_client_may_wait_ten_election_timeouts(stall: Any, waited_s: int, result: str) -> None:
    verdict = judge_cut(*stall((6 + waited_s) * SECOND))
    assert read_result(verdict) == result
    assert verdict.figures["waits"][0]["waited_s"] == waited_s
    assert f" {waited_s} s: " in " ".join(describe_statistics(verdict.figures))


def test_a_long_wait_on_a_stalled_machine_is_inconclusive() -> None:
    assert read_result(judge_cut(*stall_writer(17 * SECOND), machine(9 * SECOND, lag=SECOND))) == "inconclusive"


def test_clients_without_work_are_not_waiting() -> None:
    failed = send(1, 1, t=6 * SECOND, until=7 * SECOND, outcome="fail")
    later = send(2, 2, t=20 * SECOND, until=21 * SECOND, offset=0)
    assert read_result(judge_cut(client("a", writer="a"), failed, later, poll(0, 2, t=22 * SECOND))) == "holds"


@pytest.mark.parametrize(
    ("keys", "result"),
    [
        ({"cluster": {"election_timeout_ms": 1500}}, "holds"),
        ({"cluster": NO_RELAYS}, None),
        ({"cluster": NO_RELAYS, "bounds": {"wait_s_max": 5}}, "violated"),
        ({"bounds": {"wait_s_max": 30}}, "nothing to examine"),
    ],
)
def test_the_experiment_changes_the_limit(keys: dict[str, Any], result: str | None) -> None:
    assert read_result(judge_cut(*stall_writer(17 * SECOND), **keys)) == result


@pytest.mark.parametrize(
    ("cluster", "faults", "expected"),
    [
        ({}, [log_fault(nodes=[1])], [(5, 25)]),
        ({}, [log_fault()], []),
        ({}, [log_fault(nodes=[1]), log_fault(10, 12)], [(5, 10), (12, 25)]),
        ({}, [log_fault(links=[(1, 2), (2, 3), (3, 1)])], [(5, 25)]),
        ({}, [log_fault(links=list(permutations((1, 2, 3), 2)))], [(25, None)]),
        ({}, [log_fault(links=ONE_LINK), log_fault(10, 12, nodes=[3])], [(5, 10), (22, 25)]),
        ({"min_in_sync": 3}, [log_fault(links=ISOLATED)], [(25, None)]),
        ({"nodes": 5}, [log_fault(nodes=[1, 2])], []),
        ({"nodes": 5, "replicas": 5}, [log_fault(nodes=[1, 2])], [(5, 25)]),
        (NO_RELAYS, [log_fault(links=ISOLATED)], [(5, 25)]),
    ],
)
def test_the_default_limit_applies_while_a_majority_is_connected(cluster: Any, faults: Any, expected: Any) -> None:
    periods = wait_limits.periods_with_limit(build_experiment(cluster=cluster), faults, is_default=True)
    assert [(begin / SECOND, None if end == NEVER else end / SECOND) for begin, end in periods] == expected


def stall_application(until_s: int, *, is_observed: bool = True) -> Events:
    """Return the samples of an application whose producers stand still too, so that it has no backlog."""
    stalled = range(7, until_s)
    sample = {"f": "progress", "source": "group billing", "takeover_ms": 12_000}
    times = [t for t in range(30) if is_observed or t not in stalled]
    return [sample | {"t": t * SECOND, "done": 6 if t in stalled else t} for t in times]


@pytest.mark.parametrize(("until_s", "warnings"), [(12, 0), (25, 1)])
def test_an_application_that_stalls_gets_a_warning_by_default(until_s: int, warnings: int) -> None:
    verdict = judge_cut(stall_application(until_s), application=APPLICATION)
    assert verdict.level is not RunOutcome.FAIL
    assert len(verdict.figures.get("warnings", ())) == warnings


@pytest.mark.parametrize(
    ("events", "result"),
    [
        (stall_application(10), "holds"),
        (stall_application(20), "violated"),
        (stall_application(20, is_observed=False), "inconclusive"),
        ([*stall_application(20), {"t": 6 * SECOND, "f": "process", "process": "w", "event": "killed"}], "holds"),
    ],
)
def test_an_application_that_stalls_fails_if_the_experiment_sets_a_limit(events: Events, result: str) -> None:
    verdict = judge_cut(events, application=APPLICATION, bounds={"wait_s_max": 5})
    assert read_result(verdict) == result
    assert (verdict.level is RunOutcome.FAIL) == (result == "violated")
