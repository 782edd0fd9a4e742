"""Tests recording a history and loading it again."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from raftmq.testing.chaos.workloads.shared_state import decode, encode
from raftmq.testing.history.history import NEVER, Outcome
from raftmq.testing.history.jsonl_recorder import Recorder, history_from_events, load, worker_history_path
from tests.testing.history.events import P, final, good, history, send


def test_recorded_history_loads_with_its_values_and_outcomes(tmp_path: Path) -> None:
    file = tmp_path / "history.jsonl"
    with Recorder(file) as recorder:
        recorder.write("client", client="a", idempotent=True)
        first = recorder.record_invocation(
            "send", client="a", partition=P, values=[recorder.new_value(), recorder.new_value()]
        )
        second = recorder.record_invocation("send", client="a", partition=P, values=[recorder.new_value()])
        recorder.settle("send", second, "info", error="DEADLINE_EXCEEDED")
        recorder.settle("send", first, "ok", offset=5, epoch=2)
    found = load(file)
    assert list(found.sends.value) == [1, 2, 3]
    assert list(found.sends.offset) == [5, 6, -1]
    assert list(found.sends.outcome) == [Outcome.OK, Outcome.OK, Outcome.INFO]
    assert found.sends.returned[0] >= found.sends.invoked[0]
    assert recorder.counts == {"send ok": 2, "send info": 1}
    assert recorder.errors == {"DEADLINE_EXCEEDED": 1}


def test_chaos_history_recorder_drops_events_after_it_is_closed(tmp_path: Path) -> None:
    file = tmp_path / "history.jsonl"
    with Recorder(file) as recorder:
        op = recorder.record_invocation("send", client="a", partition=P, values=[1])
    recorder.settle("send", op, "ok", offset=0, epoch=1)
    assert list(load(file).sends.returned) == [NEVER]


def test_history_loader_skips_a_truncated_last_line(tmp_path: Path) -> None:
    file = tmp_path / "history.jsonl"
    file.write_text('{"t":1,"f":"client","client":"a"}\n{"t":2,"f":"cli')
    assert load(file).end == 1


def test_history_loader_merges_worker_files_in_time_order(tmp_path: Path) -> None:
    file = tmp_path / "history.jsonl"
    with Recorder(file) as recorder:
        recorder.write("queue", queue="q", attempts_max=1, ordered=False)
        workers = [
            Recorder.for_worker(worker_history_path(file, f"worker.{life}"), recorder.began_ns, life << 40)
            for life in (1, 2)
        ]
        with workers[0], workers[1]:
            for offset in range(4):
                worker, fields = workers[offset % 2], {"queue": "q", "partition": P, "offset": offset, "lease": offset}
                op = worker.record_invocation("verdict", **fields, verdict="ack")
                worker.settle("verdict", op, "ok")
                time.sleep(0.000_01)
            parts = [worker_history_path(file, f"worker.{life}").read_text() for life in (1, 2)]
            assert [part.count("\n") for part in parts] == [4, 4], "nothing is lost with a process"
            values = [one.new_value() for one in (recorder, *workers)]
            for value in values:
                recorder.record_invocation("send", client="a", partition=P, values=[value])
    with worker_history_path(file, "worker.1").open("a") as killed:
        killed.write('{"t":5000000,"f":"ver')
    found = load(file)
    assert [found.find_send_row(value) for value in values] == [0, 1, 2], "each process has values of its own"
    assert found.find_send_row(values[-1] + 1) == -1
    settlements = found.queues["q"].settlements
    assert [(settlement.offset, settlement.outcome) for settlement in settlements] == [
        (offset, Outcome.OK) for offset in range(4)
    ]


def test_history_loader_names_the_line_of_an_invalid_event(tmp_path: Path) -> None:
    file = tmp_path / "history.jsonl"
    file.write_text('{"t":1,"f":"client","client":"a"}\n{"t":2}\n')
    with pytest.raises(ValueError, match="line 2 is not a valid event"):
        load(file)


def test_history_loader_tolerates_unknown_event_kinds() -> None:
    assert history_from_events([{"t": 1, "f": "something new"}]).events == 1


def test_chaos_history_lookup_in_the_final_log_returns_none_for_an_offset_in_a_gap() -> None:
    parts = history(final(10, 11), [{"t": 902, "f": "final", "partition": P, "offset": 5, "epoch": 1, "values": [12]}])
    log = history_from_events(parts).final[0]
    assert [log.at(offset) for offset in (0, 1, 2, 4, 5, 6)] == [10, 11, None, None, 12, None]


def test_history_counts_one_event_per_record_in_a_batch() -> None:
    assert history_from_events(history(send(1, 10, 11, 12, t=1, until=2, offset=0))).events == 4


def test_chaos_history_lookup_finds_a_produced_value_and_returns_minus_1_for_others() -> None:
    found = history_from_events(history(*good()))
    assert found.find_send_row(14) >= 0
    assert found.find_send_row(99) == found.find_send_row(-1) == -1


@pytest.mark.parametrize("size", [0, 3, 100])
def test_workload_values_round_trip_through_their_encoding(size: int) -> None:
    assert decode(encode(12_340, size)) == 12_340


@pytest.mark.parametrize("data", [None, b"", b"unknown", b"12x", b"...."])
def test_foreign_bytes_do_not_decode_as_a_workload_value(data: bytes | None) -> None:
    assert decode(data) == -1
