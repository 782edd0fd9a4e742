"""Checks how soon the cluster recovers after faults."""

from __future__ import annotations

from raftmq.testing.history.history import NEVER, History, Outcome
from raftmq.testing.history.properties import latency
from raftmq.testing.history.properties.check_result import Findings, format_seconds
from raftmq.testing.history.properties.recovery_limits import Bounds, judge_time


def liveness(history: History, bounds: Bounds) -> Findings:
    """The cluster recovers automatically within a stated time after the last fault is healed.

    Every partition has a leader and accepts records again, and the p99 acknowledgement latency is at most twice that
    before the first fault, or half a second. Both are measured over two seconds, and the earlier one is the median of
    such windows. If an upgrade changes the rate, the earlier one is measured again. Latency is judged only if there are
    20 records before and after.
    """
    findings = Findings()
    healed = healed_at(history)
    if healed is None:
        return findings
    served = healed
    for partition in sorted(set(history.sends.partition)):
        name = history.name(partition)
        for what, after, bound in (
            ("leader", first_leader(history, name, healed), bounds.leader_s),
            ("acknowledgement", first_acknowledged(history, partition, healed), bounds.acknowledged_s),
        ):
            findings.examined += 1
            served = max(served, healed + round((after or 0) * 1e6))
            is_late = after is None or after > bound
            if is_late and what == "acknowledgement" and not _was_sending(history, partition, healed, bound):
                findings.unclear.append(f"{name}: no record was sent to it within {bound:.0f} s after the last fault")
            elif after is None:
                violation = f"{name}: no {what} after the last fault was healed, at {format_seconds(healed)}"
                judge_time(history, findings, violation, healed, history.end, 0)
            elif after > bound:
                violation = (
                    f"{name}: the first {what} came {after:.1f} s after the last fault was healed; the limit is "
                    f"{bound:.0f} s"
                )
                judge_time(history, findings, violation, healed, healed + round(after * 1e6), bound)
    _check_latency_after_faults(history, findings, served, bounds.latency_s)
    return findings


def _was_sending(history: History, partition: int, since: int, within_s: float) -> bool:
    sends = history.sends
    return any(
        to == partition and returned >= since and invoked <= since + within_s * 1e6
        for to, invoked, returned in zip(sends.partition, sends.invoked, sends.returned, strict=True)
    )


def _check_latency_after_faults(history: History, findings: Findings, served: int, bound: float) -> None:
    """Check the latency after the faults.

    `served` is the time since which every partition acknowledges records again. The check needs enough acknowledgements
    before the faults, and a long enough time after `served`.
    """
    measured = latency.measure(history)
    if measured is None or measured.before_ms is None:
        return
    until = measured.last if measured.back is None else measured.back
    if measured.back is None and until - served <= bound * 1e6:
        if latency.p99_since_ms(history, served) > measured.limit_ms:
            findings.unclear.append("the load ended before the p99 latency had recovered; make 'settle' longer")
        return
    findings.examined += 1
    if until - served > bound * 1e6:
        violation = (
            f"all partitions acknowledged records again at {format_seconds(served)}, but until {format_seconds(until)} "
            f"the p99 latency was more than twice the {measured.before_ms:g} ms without faults; the limit for its "
            f"recovery is {bound:g} s"
        )
        judge_time(history, findings, violation, served, until, bound)


def healed_at(history: History) -> int | None:
    """Return when the last fault was healed, 0 if there was no fault, or None if a fault was never healed."""
    last = max((window.healed for window in history.windows), default=0)
    return None if last == NEVER else last


def first_leader(history: History, partition: str, since: int) -> float | None:
    """Return the seconds from `since` until a node reported that it leads `partition`.

    This is 0 if the node had reported the same term before `since`, because a leader leads its term without
    interruption even if it did not respond for a while.
    """
    led = [
        (observation.time, (observation.node, observation.leads[partition][0]))
        for observation in history.observations
        if partition in observation.leads
    ]
    time, leader = next(((time, leader) for time, leader in led if time >= since), (None, None))
    if time is None:
        return None
    return 0.0 if any(time < since and before == leader for time, before in led) else (time - since) / 1e6


def first_acknowledged(history: History, partition: int, since: int) -> float | None:
    """Return the seconds from `since` until a record of `partition` was acknowledged, or None if none was."""
    sends = history.sends
    first = min(
        (
            sends.returned[row]
            for row, outcome in enumerate(sends.outcome)
            if outcome == Outcome.OK and sends.partition[row] == partition and sends.returned[row] >= since
        ),
        default=None,
    )
    return None if first is None else (first - since) / 1e6
