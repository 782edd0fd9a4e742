"""Parsing and formatting times and durations on the command line."""

from __future__ import annotations

import time
from collections.abc import Iterator
from datetime import UTC, datetime

import pytest

from raftmq.cli.time_options import guess_iso_time, parse_time
from raftmq.common.durations import format_duration
from raftmq.core.records.batch import decode_records
from tests.cli.conftest import Command
from tests.support.client.cluster import Cluster


@pytest.mark.parametrize(
    ("milliseconds", "expected"),
    [(604_800_000, "7d"), (5_400_000, "90m"), (7_200_000, "2h"), (1_000, "1s"), (1_500, "1500ms"), (0, "0")],
)
def test_duration_is_formatted_in_option_syntax(milliseconds: int, expected: str) -> None:
    assert format_duration(milliseconds) == expected


@pytest.mark.parametrize(
    ("digits", "expected"),
    [
        ("20261219", "2026-12-19"),
        ("20261219083000", "2026-12-19T08:30:00"),
        ("1797897600", "2026-12-22T00:00:00Z"),
        ("1797897600123", "2026-12-22T00:00:00Z"),
        ("1797897600123456789", "2026-12-22T00:00:00Z"),
        ("99999999", ""),
        ("9223372036854775807", ""),
        ("120", ""),
    ],
)
def test_cli_suggests_the_iso_8601_form_of_a_time_option_given_as_bare_digits(digits: str, expected: str) -> None:
    assert guess_iso_time(digits) == expected


def test_epoch_milliseconds_are_not_parsed_as_a_compact_date() -> None:
    """Python reads these as the 27th of January 1801, 12:34."""
    with pytest.raises(ValueError, match="1801012731234"):
        parse_time("1801012731234", datetime.now(UTC), ahead=True)


@pytest.mark.parametrize("text", ["2026-12-20 08.30", "2026-12-20 08-05", "2026-12-20T08:30.15"])
def test_cli_time_option_rejects_a_time_of_day_written_with_a_dot_or_dash_instead_of_a_colon(text: str) -> None:
    with pytest.raises(ValueError, match=text):
        parse_time(text, datetime.now(UTC), ahead=False)


@pytest.fixture
def berlin(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


@pytest.mark.usefixtures("berlin")
@pytest.mark.parametrize(
    ("local", "utc"),
    [
        ("2027-03-28T01:59:59", "00:59:59"),
        ("2027-03-28T02:00", "01:00:00"),
        ("2027-03-28T02:30", "01:00:00"),
        ("2027-03-28T03:00", "01:00:00"),
        ("2027-03-28T03:30", "01:30:00"),
        ("2027-10-31T02:30", "00:30:00"),
        ("2027-10-31T03:00", "02:00:00"),
        ("2027-03-28T02:30Z", "02:30:00"),
        ("9999-12-31", "23:00:00"),
    ],
)
def test_cli_time_in_the_hour_skipped_by_daylight_saving_maps_to_the_moment_of_the_clock_change(
    local: str, utc: str
) -> None:
    """Otherwise a scheduled message would come up to an hour early. Of a time that occurs twice, the first counts."""
    assert parse_time(local, datetime.now(UTC), ahead=True).strftime("%H:%M:%S") == utc


async def test_relative_cli_time_options_are_resolved_against_the_cluster_clock_not_the_local_one(
    client_command: Command, cluster: Cluster
) -> None:
    """If the sender's clock is an hour behind, a message for half an hour from now must not come at once."""
    hour_ms = 3_600_000
    timeout_ms = 60_000
    cluster.set_time(1_700_000_000_000 + hour_ms)
    (partition,) = cluster.create("orders")
    now_ms = cluster.time_ms
    sent = await client_command("produce", "orders", "--deliver-at", "1h", "--expires-at", "2h", stdin=b"later\n")
    assert sent.code == 0
    (record,) = decode_records(partition.batches[0].header, partition.batches[0].records)
    assert 0 <= record.deliver_at_ms - now_ms - hour_ms < timeout_ms
    assert 0 <= record.expires_at_ms - now_ms - 2 * hour_ms < timeout_ms
    cluster.set_time(now_ms + hour_ms)
    assert (await client_command("consume", "orders", "--from", "90m")).out == "later\n"
    assert (await client_command("consume", "orders", "--from", "30m")).out == ""
