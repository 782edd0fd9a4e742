"""The audit log: a line for each event that nobody can forge, and few for a flood."""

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


def test_a_line_says_who_did_what_from_where(tmp_path: Path, clock: Clock) -> None:
    log = AuditLog(tmp_path, 1, now=clock)
    token = client_address.set("ipv4:10.0.0.7:53120")
    log.changed(AuditEvent(Caller.user("ops"), "Admin.CreateTopic", ["topic orders"], "OK"))
    client_address.reset(token)
    log.refused(AuditEvent(ANONYMOUS, "Broker.GetMetadata", [], "UNAUTHENTICATED"))
    log.close()
    first, second = lines(tmp_path)
    assert first == {
        "time": "2026-12-21T10:22:51.123Z", "node": 1, "caller": "ops", "address": "ipv4:10.0.0.7:53120",
        "method": "Admin.CreateTopic", "resources": ["topic orders"], "outcome": "OK",
    }  # fmt: skip
    assert (second["caller"], second["address"]) == ("anonymous", "")


def test_a_wrong_password_has_the_address_that_the_login_names(tmp_path: Path, clock: Clock) -> None:
    """Whether or not the port that it came by has set ``client_address``."""
    log = AuditLog(tmp_path, 1, now=clock)
    log.login_failed("billing", "10.0.0.7")
    log.close()
    (line,) = lines(tmp_path)
    assert (line["resources"], line["address"]) == (["user billing"], "10.0.0.7")


def test_no_name_forges_a_line(tmp_path: Path, clock: Clock) -> None:
    log = AuditLog(tmp_path, 1, now=clock)
    log.refused(rejection("billing", 'topic a"}\n{"caller": "admin"}\u2028' + "x" * 1_000))
    log.close()
    (line,) = lines(tmp_path)
    assert line["caller"] == "billing"
    assert len(line["resources"][0]) == audit.NAME_CHARACTERS


def test_a_flood_of_denials_becomes_a_few_lines(tmp_path: Path, clock: Clock) -> None:
    log = AuditLog(tmp_path, 1, now=clock)
    for _ in range(1_000):
        log.refused(rejection("billing"))
    log.refused(rejection("other"))
    clock.now += timedelta(seconds=1)
    log.refused(rejection("billing"))
    log.close()
    found = lines(tmp_path)
    assert [line["caller"] for line in found] == ["billing"] * DENIALS_PER_S + ["other", "billing"]
    assert sum(line.get("refusals_left_out", 0) for line in found) == 1_000 - DENIALS_PER_S


def test_old_files_are_replaced(tmp_path: Path, clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit, "FILE_BYTES", 1_000)
    monkeypatch.setattr(audit, "FILES", 3)
    log = AuditLog(tmp_path, 1, now=clock)
    for number in range(100):
        log.changed(rejection(str(number)))
    log.close()
    assert sorted(path.name for path in tmp_path.iterdir()) == [FILE, f"{FILE}.1", f"{FILE}.2"]
    assert lines(tmp_path)[-1]["caller"] == "99"
    assert sum(path.stat().st_size for path in tmp_path.iterdir()) <= 3_000


def test_a_disk_that_takes_nothing_harms_nobody(
    tmp_path: Path, clock: Clock, capfd: pytest.CaptureFixture[str]
) -> None:
    log = AuditLog(tmp_path / "missing", 1, clock)
    log.changed(rejection("billing"))
    log.close()
    assert capfd.readouterr() == ("", "")
