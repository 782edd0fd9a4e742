"""Checks that transactions are atomic (property T1)."""

from __future__ import annotations

from raftmq.testing.history.history import History, Outcome, Transaction
from raftmq.testing.history.properties.check_result import Findings


def transaction_atomicity(history: History) -> Findings:
    """T1. A transaction is atomic.

    If it was committed, every acknowledged record is readable in the end. If it was aborted, or no commit was
    requested, none is. If its outcome is unknown, one of the two holds.
    """
    findings = Findings()
    if not history.transactions:
        return findings
    sent = {value for transaction in history.transactions for value in (*transaction.stored, *transaction.in_doubt)}
    stored = {value for log in history.final.values() for value in log.value if value in sent}
    for transaction in history.transactions:
        if _is_trimmed(history, transaction):
            continue
        findings.examined += bool(transaction.stored or transaction.in_doubt)
        missing = [value for value in transaction.stored if value not in stored]
        seen = [value for value in (*transaction.stored, *transaction.in_doubt) if value in stored]
        if transaction.outcome is Outcome.OK and missing:
            findings.add(
                f"{transaction.name} was committed, but {_format_first_values(history, missing)} cannot be read"
            )
        elif transaction.outcome is Outcome.FAIL and seen:
            findings.add(f"{transaction.name} was not committed, but {_format_first_values(history, seen)} can be read")
        elif seen and missing:
            findings.add(
                f"{transaction.name} is partly visible: {_format_first_values(history, seen)} can be read, but "
                f"{_format_first_values(history, missing)} cannot"
            )
    return findings


def _is_trimmed(history: History, transaction: Transaction) -> bool:
    """Return whether retention may have removed some of the transaction's records."""
    rows = [history.find_send_row(value) for value in (*transaction.stored, *transaction.in_doubt)]
    logs = [history.final.get(history.sends.partition[row]) for row in rows if row >= 0]
    return any(log is None or log.start > 0 for log in logs)


def _format_first_values(history: History, values: list[int]) -> str:
    return ", ".join(history.value(value) for value in values[:5])
