"""The audit log has one line per event, resists log injection, and limits the rate of denials."""

from __future__ import annotations

import json
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from raftmq.common.auth import audit
from raftmq.common.auth.audit import DENIALS_PER_S, FILE, AuditEvent, AuditLog, client_address
from raftmq.common.auth.principals import ANONYMOUS, Caller

BEGAN = datetime(2026, 12, 21, 10, 22, 51, 123_000, tzinfo=UTC)


class Clock:
    now = BEGAN

    def __call__(self) -> datetime:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


def lines(folder: Path, name: str = FILE) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (folder / name).read_text().splitlines()]


def rejection(caller: str, resource: str = "topic orders") -> AuditEvent:
    return AuditEvent(Caller.user(caller), "Broker.Produce", [resource], "PERMISSION_DENIED")


def test_audit_line_records_caller_address_method_and_outcome(tmp_path: Path, clock: Clock) -> None:
    log = AuditLog(tmp_path, 1, now=clock)
    token = client_address.set("ipv4:10.0.0.7:53120")
    log.log_change(AuditEvent(Caller.user("ops"), "Admin.CreateTopic", ["topic orders"], "OK"))
    client_address.reset(token)
    log.log_denial(AuditEvent(ANONYMOUS, "Broker.GetMetadata", [], "UNAUTHENTICATED"))
    log.close()
    first, second = lines(tmp_path)
    assert first == {
        "time": "2026-12-21T10:22:51.123Z", "node": 1, "caller": "ops", "address": "ipv4:10.0.0.7:53120",
        "method": "Admin.CreateTopic", "resources": ["topic orders"], "outcome": "OK",
    }  # fmt: skip
    assert (second["caller"], second["address"]) == ("anonymous", "")


def test_failed_login_is_audited_with_its_address(tmp_path: Path, clock: Clock) -> None:
    """This holds whether or not the listener has set ``client_address``."""
    log = AuditLog(tmp_path, 1, now=clock)
    log.log_failed_login("billing", "10.0.0.7")
    log.close()
    (line,) = lines(tmp_path)
    assert (line["resources"], line["address"]) == (["user billing"], "10.0.0.7")


def test_resource_name_cannot_inject_an_audit_line(tmp_path: Path, clock: Clock) -> None:
    log = AuditLog(tmp_path, 1, now=clock)
    log.log_denial(rejection("billing", 'topic a"}\n{"caller": "admin"}\u2028' + "x" * 1_000))
    log.close()
    (line,) = lines(tmp_path)
    assert line["caller"] == "billing"
    assert len(line["resources"][0]) == audit.NAME_CHARACTERS


def test_audit_log_rate_limits_denials_per_caller(tmp_path: Path, clock: Clock) -> None:
    log = AuditLog(tmp_path, 1, now=clock)
    for _ in range(1_000):
        log.log_denial(rejection("billing"))
    log.log_denial(rejection("other"))
    clock.now += timedelta(seconds=1)
    log.log_denial(rejection("billing"))
    log.close()
    found = lines(tmp_path)
    assert [line["caller"] for line in found] == ["billing"] * DENIALS_PER_S + ["other", "billing"]
    assert sum(line.get("refusals_left_out", 0) for line in found) == 1_000 - DENIALS_PER_S


def test_audit_log_rotates_and_deletes_old_files(tmp_path: Path, clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit, "FILE_BYTES", 1_000)
    monkeypatch.setattr(audit, "FILES", 3)
    log = AuditLog(tmp_path, 1, now=clock)
    for number in range(100):
        log.log_change(rejection(str(number)))
    log.close()
    assert sorted(path.name for path in tmp_path.iterdir()) == [FILE, f"{FILE}.1", f"{FILE}.2"]
    assert lines(tmp_path)[-1]["caller"] == "99"
    assert sum(path.stat().st_size for path in tmp_path.iterdir()) <= 3_000


def test_unwritable_audit_log_neither_raises_nor_prints(
    tmp_path: Path, clock: Clock, capfd: pytest.CaptureFixture[str]
) -> None:
    log = AuditLog(tmp_path / "missing", 1, clock)
    log.log_change(rejection("billing"))
    log.close()
    assert capfd.readouterr() == ("", "")
