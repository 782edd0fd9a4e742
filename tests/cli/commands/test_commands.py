"""The output streams and exit codes of the topic, produce, consume and cluster commands."""

from __future__ import annotations

import asyncio
import base64
import json
import os
import sys
from pathlib import Path

import pytest

import raftmq
from raftmq import __version__
from raftmq.cli.command_runner import RetryNotifier
from raftmq.cli.main import main
from raftmq.cli.offset_options import explain_out_of_range
from raftmq.common import rpc_methods
from raftmq.errors import NotEnoughReplicas, OffsetOutOfRange, OverflowDropped, QueueFull, RaftmqError
from raftmq.v1 import cluster_pb2
from tests.cli.conftest import Command
from tests.support.client.cluster import Cluster, Fault

pytestmark = pytest.mark.extended

OK, FAILED, USAGE, UNAVAILABLE, REFUSED = range(5)


async def test_version_option_prints_the_version(raftmq_command: Command) -> None:
    ended = await raftmq_command("--version")
    assert (ended.code, ended.out) == (OK, f"raftmq {__version__}\n")


async def test_help_lists_the_exit_codes(raftmq_command: Command) -> None:
    ended = await raftmq_command("--help")
    assert "3  the cluster is unreachable" in ended.out


async def test_a_topic_is_created_listed_described_and_deleted(client_command: Command) -> None:
    created = await client_command("topic", "create", "orders", "--partitions", "2")
    assert (created.code, created.out) == (
        OK,
        "created topic orders: 2 partitions, 2 replicas, min in sync 2, records kept forever\n",
    )
    again = await client_command("topic", "create", "orders", "--exist-ok")
    assert (again.code, again.out) == (OK, created.out.replace("created", "there is"))
    listed = await client_command("topic", "list", "--json")
    assert [(topic["name"], len(topic["partitions"])) for topic in listed.document] == [("orders", 2)]
    described = await client_command("topic", "describe", "orders", "--json")
    assert described.document["partitions"][1]["offsets"]["high_watermark"] == 0
    table = await client_command("topic", "describe", "orders")
    assert "topic orders: 2 partitions" in table.out
    deleted = await client_command("topic", "delete", "orders", "--yes")
    assert (deleted.code, deleted.out) == (OK, "deleted topic orders\n")
    assert (await client_command("topic", "list", "--json")).document == []


async def test_topic_create_makes_several_topics_in_one_request(client_command: Command, cluster: Cluster) -> None:
    created = await client_command("topic", "create", "mails,texts", "--queue", "work", "unused=1h", "--json")
    assert [topic["name"] for topic in created.document] == ["mails", "texts"]
    assert cluster.count("CreateTopics") == 1


async def test_compact_option_sets_the_topics_cleanup_policy(client_command: Command) -> None:
    created = await client_command("topic", "create", "prices", "--compact")
    kept = "the latest record per key (compacted) kept forever, cleanup_policy=compact\n"
    assert created.out == f"created topic prices: 3 partitions, 2 replicas, min in sync 2, {kept}"
    altered = await client_command("topic", "alter", "prices", "--compact", "cleanup_policy=compact_delete")
    assert altered.out.endswith("cleanup_policy=compact_delete\n"), "what is named counts"
    for options in (["--compact"], ["--cleanup-policy", "compact"]):
        altered = await client_command("topic", "alter", "prices", *options)
        assert altered.out.endswith(kept)


async def test_topic_delete_keeps_the_topic_if_confirmation_is_declined(
    client_command: Command, cluster: Cluster
) -> None:
    cluster.create("orders")
    ended = await client_command("topic", "delete", "orders", stdin=b"n\n")
    assert ended.code != OK
    assert "orders" in cluster.topics


async def test_delete_records_advances_the_log_start_offset(client_command: Command, cluster: Cluster) -> None:
    cluster.create("orders", partitions=2)
    async with raftmq.connect(cluster.addresses) as client, client.producer("orders") as producer:
        for number in range(5):
            await producer.send(b"%d" % number, partition=number % 2)
    deleted = await client_command("topic", "delete-records", "orders", "--before", "1", "-p", "1", "--yes", "--json")
    assert deleted.document == [{"partition": 1, "before": 0, "after": 1}]
    assert (await client_command("topic", "delete-records", "orders", "--before", "latest", "--yes")).code == OK
    assert [partition.bounds.log_start_offset for partition in cluster.topics["orders"]] == [3, 2]
    beyond = await client_command("topic", "delete-records", "orders", "--before", "9", "--yes")
    assert (beyond.code, "which ends at 3" in beyond.err) == (REFUSED, True)


async def test_topic_alter_adds_partitions_and_warns_about_key_placement(
    client_command: Command, cluster: Cluster
) -> None:
    cluster.create("orders", partitions=2)
    checked = await client_command("topic", "alter", "orders", "partitions=3", "--dry-run")
    assert (checked.code, len(cluster.topics["orders"])) == (OK, 2)
    grown = await client_command("topic", "alter", "orders", "partitions=3")
    assert "topic orders: 3 partitions" in grown.out
    assert "keys are spread over 3 partitions from then on, not 2:" in grown.err
    same = await client_command("topic", "alter", "orders", "--partitions", "3")
    assert (same.code, same.err) == (OK, "")
    for word in ("partitions=0", "partitions=many", "partitions="):
        refused = await client_command("topic", "alter", "orders", word)
        assert "partitions must be a positive integer" in refused.err
    made = await client_command("topic", "create", "more", "partitions=4")
    assert (made.code, len(cluster.topics["more"])) == (OK, 4)


async def test_rejected_request_exits_with_code_4_and_a_hint(client_command: Command) -> None:
    ended = await client_command("topic", "describe", "nothing")
    assert (ended.code, ended.out) == (REFUSED, "")
    assert ended.err.startswith("error: UNKNOWN_TOPIC: ")
    assert "'raftmq topic list' shows the topics" in ended.err


@pytest.mark.parametrize("command", [("topic", "list"), ("produce", "orders", "nothing.txt")])
async def test_unreachable_cluster_exits_with_code_3_and_a_hint(
    raftmq_command: Command, closed_address: str, command: tuple[str, ...]
) -> None:
    ended = await raftmq_command(*command, "--bootstrap", closed_address)
    assert (ended.code, ended.out) == (UNAVAILABLE, "")
    assert closed_address in ended.err
    assert "'raftmq up' starts the nodes" in ended.err
    assert "Traceback" not in ended.err


@pytest.mark.parametrize(
    ("arguments", "expected_text"),
    [
        (("topic", "list", "--bootstrap", "nowhere"), "--bootstrap: 'nowhere' is not HOST:PORT"),
        (("topic", "list"), "cluster.yml cannot be used:\n  No such file or directory; name one with --config"),
        (("topic", "list", "--config", "/dev/null"), "the file must be a mapping"),
        (("topic", "lst"), "Did you mean 'list'?"),
        (("consume", "orders", "--from", "now"), "is not an offset, a time"),
        (("consume", "orders", "--from", "2026-13-01"), "is not an offset, a time"),
        (("consume", "orders", "--from", "99999999999999d"), "is not an offset, a time"),
        (("produce", "orders", "--key", "k"), "requires --format json or --format csv"),
        (("produce", "orders", "--format", "csv", "--key-separator", ":"), "requires --format text; use --key"),
        (("demo", "--key", "tail"), "requires --input FILE"),
        (("demo", "--input", "nothing.csv"), "nothing.csv is not a file"),
        (("request", "quotes", "apple", "--reply-to", "quotes"), "must differ from the request topic"),
        (("topic", "create", "orders", "--retention", "9" * 20 + "ms"), "retention_ms must be at most"),
        (("certs", "client", "a/b"), "'a/b' is not a valid name"),
        (("transaction", "abort", "billing"), "--yes skips the confirmation"),
        (("status",), "'raftmq cluster status' shows the state"),
        (("consume", "orders", "--from-beginning"), "'--from earliest' reads from the first record on"),
        (("produce", "-m", "hello"), "echo hello | raftmq produce TOPIC"),
    ],
)
async def test_usage_errors_are_reported_without_a_traceback(
    raftmq_command: Command, arguments: tuple[str, ...], expected_text: str
) -> None:
    ended = await raftmq_command(*arguments)
    assert expected_text in ended.err
    assert "Traceback" not in ended.err
    assert ended.code == USAGE


async def test_raftmq_debug_variable_shows_the_traceback(raftmq_command: Command) -> None:
    ended = await raftmq_command("topic", "list", RAFTMQ_DEBUG="1")
    assert ended.code != OK
    assert "Traceback" in ended.err


# -- produce and consume -----------------------------------------------------------------------------------------


async def test_produced_lines_are_printed_back_by_consume(client_command: Command, cluster: Cluster) -> None:
    cluster.create("orders")
    produced = await client_command("produce", "orders", stdin=b"one\ntwo\n\nthree")
    assert (produced.code, produced.out) == (OK, "")
    assert produced.err == "4 records acknowledged: 4 in partition 0\n"
    consumed = await client_command("consume", "orders")
    assert (consumed.code, consumed.out) == (OK, "one\ntwo\n\nthree\n")


async def test_key_separator_splits_lines_into_key_and_value(client_command: Command, cluster: Cluster) -> None:
    cluster.create("orders")
    await client_command("produce", "orders", "--key-separator", ":", stdin=b"k:v:w\nplain\n:x\n")
    consumed = await client_command("consume", "orders", "--json")
    records = [json.loads(line) for line in consumed.out.splitlines()]
    assert [(r["offset"], r["key"], r["value"]) for r in records] == [(0, "k", "v:w"), (1, None, "plain"), (2, "", "x")]
    text = await client_command("consume", "orders", "--key-separator", "=")
    assert text.out == "k=v:w\nplain\n=x\n"


async def test_produce_command_spreads_lines_without_a_key_over_all_partitions(
    client_command: Command, cluster: Cluster
) -> None:
    partitions = cluster.create("orders", 3)
    await client_command("produce", "orders", stdin=b"".join(b"%d\n" % number for number in range(1000)))
    assert sum(len(partition.values()) for partition in partitions) == 1000
    assert min(len(partition.values()) for partition in partitions) >= 200


async def test_produce_sends_nothing_from_a_file_with_an_invalid_row(
    client_command: Command, cluster: Cluster, tmp_path: Path
) -> None:
    (partition,) = cluster.create("orders")
    (tmp_path / "a.csv").write_text("id,name\n" + "1,Ann\n" * 20_000 + "2\n")
    rejected = await client_command("produce", "orders", "a.csv", "--format", "csv")
    assert (rejected.code, "line 20002" in rejected.err, partition.values()) == (USAGE, True, [])


@pytest.mark.parametrize("row", [",Ann", '"",Ann', ",Ann,"])
async def test_produce_rejects_a_csv_row_whose_key_is_empty(
    client_command: Command, cluster: Cluster, tmp_path: Path, row: str
) -> None:
    (partition,) = cluster.create("orders")
    (tmp_path / "a.csv").write_text(f"id,name\n1,Bo\n{row}\n2,\n")
    rejected = await client_command("produce", "orders", "a.csv", "--format", "csv", "--key", "id")
    assert (rejected.code, partition.values()) == (USAGE, [])
    assert "line 3: the key column 'id' is empty" in rejected.err


async def test_produce_deletions_sends_a_tombstone_per_line(client_command: Command, cluster: Cluster) -> None:
    cluster.create("prices")
    deleted = await client_command("produce", "prices", "--tombstones", stdin=b"socks\n\nred hat")
    assert deleted.err == "2 records acknowledged: 2 in partition 0\n"
    consumed = await client_command("consume", "prices", "--json")
    assert [(row["key"], row["value"]) for row in map(json.loads, consumed.out.splitlines())] == [
        ("socks", None),
        ("red hat", None),
    ]
    refused = await client_command("produce", "prices", "--tombstones", "--key-separator", ":")
    assert "because each line is a key" in refused.err


async def test_produce_reads_an_excel_csv_with_cp1252_and_semicolons(
    client_command: Command, cluster: Cluster, tmp_path: Path
) -> None:
    (partition,) = cluster.create("orders")
    (tmp_path / "a.csv").write_bytes("id;name\r\n1;Jörg\r\n".encode("cp1252"))
    csv = ("produce", "orders", "a.csv", "--format", "csv", "--key", "id")
    refused = await client_command(*csv)
    assert (refused.code, partition.values()) == (USAGE, [])
    assert "error: a.csv, line 2: not valid UTF-8. With --encoding cp1252" in refused.err
    sent = await client_command(*csv, "--encoding", "cp1252")
    assert (sent.code, partition.values()) == (OK, ['{"id":"1","name":"Jörg"}'.encode()])
    assert sent.err.startswith("a.csv: its columns are separated by semicolons\n")
    await client_command("produce", "orders", "--key-separator", r"\t", stdin=b"\xef\xbb\xbfk\tv\r\n")
    consumed = await client_command("consume", "orders", "--key-separator", r"\t")
    assert consumed.out.splitlines()[1:] == ["k\tv"]


@pytest.mark.parametrize(
    ("arguments", "expected_text"),
    [
        (("--encoding", "rot13"), "unknown encoding 'rot13'"),
        (("--delimiter", ";"), "requires --format csv"),
        (("--format", "csv", "--delimiter", "ab"), "must be one character"),
    ],
)
async def test_invalid_encoding_or_delimiter_option_is_a_usage_error(
    client_command: Command, arguments: tuple[str, ...], expected_text: str
) -> None:
    ended = await client_command("produce", "orders", *arguments)
    assert ended.code == USAGE
    assert expected_text in ended.err


async def test_produce_takes_the_key_from_a_named_json_field_or_csv_column(
    client_command: Command, cluster: Cluster, tmp_path: Path
) -> None:
    cluster.create("orders")
    (tmp_path / "a.csv").write_text('id,name\n1,"x\ny"\n')
    (tmp_path / "b.csv").write_text("name,id\nz,2\n")
    produced = await client_command("produce", "orders", "a.csv", "b.csv", "--format", "csv", "--key", "id")
    assert (produced.code, produced.err) == (OK, "2 records acknowledged: 2 in partition 0\n")
    produced = await client_command("produce", "orders", "--format", "json", "--key", "id", stdin=b'{"id":3}\n')
    assert produced.code == OK
    consumed = await client_command("consume", "orders", "--json")
    records = [json.loads(line) for line in consumed.out.splitlines()]
    assert [(r["key"], json.loads(r["value"])) for r in records] == [
        ("1", {"id": "1", "name": "x\ny"}), ("2", {"name": "z", "id": "2"}), ("3", {"id": 3}),
    ]  # fmt: skip


async def test_produce_command_sends_the_lines_before_invalid_json_and_reports_its_line_number(
    client_command: Command, cluster: Cluster
) -> None:
    (partition,) = cluster.create("orders")
    ended = await client_command("produce", "orders", "--format", "json", stdin=b'{"a":1}\n{"a":2}\nnonsense\n')
    assert ended.code == USAGE
    assert "2 records were acknowledged before:\nerror: -, line 3: invalid JSON" in ended.err
    assert partition.values() == [b'{"a":1}', b'{"a":2}']
    later = ("produce", "orders", "--format", "json", "--deliver-at", "2h")
    scheduled = await client_command(*later, stdin=b'{"a":3}\n{"a":4}\nnonsense\n')
    assert "2 records were acknowledged before (2 in partition 0 at offsets 2 to 3):\nerror: " in scheduled.err


async def test_produce_reads_files_and_stdin_in_argument_order(
    client_command: Command, cluster: Cluster, tmp_path: Path
) -> None:
    cluster.create("orders")
    (tmp_path / "a").write_text("1\n2")
    (tmp_path / "b").write_text("4\n")
    produced = await client_command("produce", "orders", "a", "-", "b", "--json", stdin=b"3\n")
    assert produced.document == {"acknowledged": 4, "acks": "ALL", "partitions": {"0": 4}, "offsets": {"0": [0, 3]}}
    assert cluster.topics["orders"][0].values() == [b"1", b"2", b"3", b"4"]


async def test_produce_sends_all_lines_of_a_long_input(client_command: Command, cluster: Cluster) -> None:
    cluster.create("orders")
    lines = [b"%d %s" % (number, b"x" * 97) for number in range(5000)]
    produced = await client_command("produce", "orders", stdin=b"\n".join(lines))
    assert produced.code == OK
    assert cluster.topics["orders"][0].values() == lines


async def test_header_values_and_key_separator_accept_non_utf8_bytes(client_command: Command, cluster: Cluster) -> None:
    cluster.create("orders")
    latin_1 = os.fsdecode("café".encode("latin-1"))
    produced = await client_command(
        "produce", "orders", "--header", f"name={latin_1}", "--key-separator", latin_1[-1], stdin=b"k\xe9v\n"
    )
    assert produced.code == OK, produced.err
    (line,) = (await client_command("consume", "orders", "--json")).out.splitlines()
    record = json.loads(line)
    assert record["headers"] == [{"name": "name", "value_base64": base64.b64encode(b"caf\xe9").decode()}]
    assert (record["key"], record["value"]) == ("k", "v")
    name = await client_command("produce", "orders", "--header", f"{latin_1}=1", stdin=b"v\n")
    assert (name.code, "Traceback" in name.err) == (USAGE, False), "names are text"


def test_error_during_argument_parsing_exits_without_a_traceback(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def parse(_told: object) -> None:
        raise ZeroDivisionError("by nothing")

    monkeypatch.setattr("raftmq.cli.commands.resources.exchange.parse_headers", parse)
    monkeypatch.setattr(sys, "argv", ["raftmq", "exchange", "trace", "events"])
    with pytest.raises(SystemExit) as ended:
        main()
    assert ended.value.code == FAILED
    stderr = capsys.readouterr().err
    assert "error: ZeroDivisionError: by nothing" in stderr
    assert "Traceback" not in stderr


async def test_produce_command_rejects_a_line_over_8_mib_or_a_message_id_for_over_10000_records(
    client_command: Command, cluster: Cluster, tmp_path: Path
) -> None:
    (partition,) = cluster.create("t")
    (tmp_path / "binary").write_bytes(b"one\n" + bytes(9 * 1024 * 1024))
    endless = await client_command("produce", "t", "binary")
    assert (endless.code, partition.values()) == (2, [b"one"])
    assert "binary, line 2: the line has more than 8,388,608 bytes" in endless.err
    many = await client_command("produce", "t", "--message-id", "today", stdin=b"x\n" * 10_001)
    assert (many.code, partition.values()) == (2, [b"one"])
    assert "--message-id supports at most 10,000 records" in many.err


async def test_producing_from_a_missing_file_is_a_usage_error(client_command: Command, cluster: Cluster) -> None:
    cluster.create("orders")
    ended = await client_command("produce", "orders", "nothing.txt")
    assert ended.code == USAGE
    assert "nothing.txt cannot be read: No such file or directory" in ended.err


async def test_produce_uses_the_requested_acks_level(client_command: Command, cluster: Cluster) -> None:
    cluster.create("orders")
    produced = await client_command("produce", "orders", "--acks", "leader", "--json", stdin=b"one\n")
    assert produced.document["acks"] == "LEADER"


async def test_produce_exits_with_the_reason_for_a_rejected_record(client_command: Command, cluster: Cluster) -> None:
    cluster.create("orders")
    ended = await client_command("produce", "orders", "--partition", "7", stdin=b"one\n")
    assert ended.code == REFUSED
    assert "0 records were acknowledged before:\nerror: UNKNOWN_PARTITION: " in ended.err


async def test_produce_command_exits_0_and_reports_the_records_that_a_full_partition_dropped(
    client_command: Command, cluster: Cluster
) -> None:
    cluster.create("orders")
    cluster.script("Produce", Fault(refuse=OverflowDropped("of 10 batches one is taken")))
    produced = await client_command("produce", "orders", stdin=b"one\n")
    assert (produced.code, produced.err.splitlines()[0]) == (OK, "0 records acknowledged")
    assert "1 were dropped: a partition is full" in produced.err


@pytest.mark.parametrize(
    ("rejection", "expected_text"),
    [
        (
            QueueFull("11 records, 10 allowed", retry_after_ms=1_100),
            "orders is full: waiting for capacity (11 records, 10",
        ),
        (
            NotEnoughReplicas("1 of 2", retry_after_ms=1_100),
            "orders is not writable right now, retrying (NOT_ENOUGH_REPL",
        ),
    ],
)
async def test_produce_reports_once_why_it_is_retrying(
    client_command: Command, cluster: Cluster, rejection: RaftmqError, expected_text: str
) -> None:
    cluster.create("orders")
    cluster.script("Produce", *[Fault(refuse=rejection)] * 3)
    produced = await client_command("produce", "orders", stdin=b"one\n")
    assert (produced.code, produced.out) == (OK, "")
    first, *rest = produced.err.splitlines()
    assert first.startswith(expected_text)
    assert rest == ["1 record acknowledged: 1 in partition 0"]


def test_cli_prints_a_retry_notice_after_1_second_and_then_every_30_seconds(capsys: pytest.CaptureFixture[str]) -> None:
    now = 100.0
    waits = RetryNotifier("orders", clock=lambda: now)
    notice_seconds = []
    for second in range(62):
        now = 100.0 + second
        waits(QueueFull("x"), second * 1_000)
        notice_seconds += [second] if capsys.readouterr().err else []
    assert notice_seconds == [1, 31, 61]


async def test_consume_reads_an_offset_range_of_one_partition(client_command: Command, cluster: Cluster) -> None:
    cluster.create("orders", partitions=2)
    await client_command("produce", "orders", "-p", "1", stdin=b"0\n1\n2\n3\n")
    consumed = await client_command("consume", "orders", "-p", "1", "--from", "1", "--max", "2")
    assert consumed.out == "1\n2\n"
    empty = await client_command("consume", "orders", "-p", "0")
    assert (empty.code, empty.out) == (OK, "")


@pytest.mark.parametrize(
    ("begin", "out"),
    [
        ("2023-11-14T22:13:20Z", "0\n1\n"),
        ("2023-11-14T23:13:20+01:00", "0\n1\n"),
        ("2023-11-14T22:13:21Z", ""),
        ("2001-01-01", "0\n1\n"),
        ("15m", ""),
        ("36500d", "0\n1\n"),
    ],
)
async def test_consume_can_start_at_a_timestamp(
    client_command: Command, cluster: Cluster, begin: str, out: str
) -> None:
    """The records are appended in the first second of virtual time, which starts at 2023-11-14T22:13:20Z."""
    cluster.create("orders")
    await client_command("produce", "orders", stdin=b"0\n1\n")
    cluster.set_time(cluster.time_ms + 3_600_000)
    consumed = await client_command("consume", "orders", "--from", begin)
    assert (consumed.code, consumed.out) == (OK, out)


async def test_cli_rejects_a_start_reset_or_seek_offset_beyond_the_end_of_every_partition(
    client_command: Command, cluster: Cluster
) -> None:
    cluster.create("orders", partitions=2)
    await client_command("produce", "orders", "-p", "1", stdin=b"0\n1\n")
    for_all = await client_command("consume", "orders", "--from", "2")
    assert (for_all.code, for_all.out) == (OK, ""), "where one of them ends, the next run may begin"
    for digits, meant in (("1797897600000", "2026-12-22T00:00:00Z"), ("20261219", "2026-12-19"), ("3", "'latest'")):
        for command in (
            ("consume", "orders", "--from", digits),
            ("group", "reset", "readers", "--topic", "orders", "--to", digits),
            ("queue", "seek", "orders", "mail", digits, "--yes"),
        ):
            ended = await client_command(*command)
            assert (ended.code, ended.out) == (REFUSED, ""), command
            assert f"there is no offset {digits} in topic orders, which ends at 2" in ended.err
            assert meant in ended.err


async def test_consuming_from_a_deleted_offset_suggests_from_earliest(
    client_command: Command, cluster: Cluster
) -> None:
    (partition,) = cluster.create("orders")
    await client_command("produce", "orders", stdin=b"0\n1\n")
    await client_command("produce", "orders", stdin=b"2\n")
    partition.trim(2)
    gone = await client_command("consume", "orders", "--from", "0")
    assert (gone.code, gone.out) == (REFUSED, "")
    assert "the records before 2 are gone" in gone.err
    assert "--from earliest continues" in gone.err
    assert (await client_command("consume", "orders", "--from", "earliest")).out == "2\n"
    beyond = await client_command("consume", "orders", "--from", "1797897600000", "--follow")
    assert (beyond.code, "which ends at 3" in beyond.err) == (REFUSED, True)


def test_out_of_range_group_offset_suggests_group_reset() -> None:
    error = OffsetOutOfRange("gone", metadata={"log_start_offset": "7", "high_watermark": "9"})
    assert (
        "'raftmq group reset bills --topic orders --to earliest'"
        in explain_out_of_range(error, "earliest", ["orders"], "bills").hint
    )


async def test_consume_from_latest_without_follow_prints_nothing(client_command: Command, cluster: Cluster) -> None:
    cluster.create("orders")
    await client_command("produce", "orders", stdin=b"old\n")
    assert (await client_command("consume", "orders", "--from", "latest")).out == ""


async def test_consume_follow_waits_for_new_records(client_command: Command, cluster: Cluster) -> None:
    cluster.create("orders")
    consuming = asyncio.ensure_future(client_command("consume", "orders", "--follow", "--max", "1"))
    await cluster.called("Fetch", 1)
    await client_command("produce", "orders", stdin=b"new\n")
    assert (await consuming).out == "new\n"


async def test_consume_prints_non_utf8_values_as_base64_in_json(client_command: Command, cluster: Cluster) -> None:
    cluster.create("orders")
    await client_command("produce", "orders", stdin=b"\xff\xfe\n")
    consumed = await client_command("consume", "orders", "--json")
    assert json.loads(consumed.out)["value_base64"] == "//4="


async def test_consume_exits_cleanly_when_its_output_pipe_closes(client_command: Command, cluster: Cluster) -> None:
    cluster.create("orders")
    lines = b"".join(b"%d %s\n" % (number, b"x" * 90) for number in range(20_000))
    await client_command("produce", "orders", stdin=lines)
    reading, writing = os.pipe()
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        *("-m", "raftmq", "consume", "orders", "--bootstrap", cluster.addresses),
        stdout=writing,
        stderr=asyncio.subprocess.PIPE,
    )
    os.close(writing)
    assert await asyncio.to_thread(os.read, reading, 2) == b"0 "
    os.close(reading)
    _, err = await process.communicate()
    assert (process.returncode, err) == (OK, b"")


# -- cluster -----------------------------------------------------------------------------------------------------


async def test_cluster_status_json_reports_health_and_nodes(client_command: Command, cluster: Cluster) -> None:
    cluster.create("orders")
    ended = await client_command("cluster", "status", "--json")
    assert ended.document["health"] in ("healthy", "degraded")
    assert ended.code == (OK if ended.document["health"] == "healthy" else FAILED)
    assert [node["info"]["node_id"] for node in ended.document["nodes"]] == [1, 2]


async def test_transfer_leader_moves_a_partitions_leadership(client_command: Command, cluster: Cluster) -> None:
    cluster.create("orders", partitions=2)
    ended = await client_command("cluster", "transfer-leader", "orders", "--partition", "1", "--to", "2")
    assert (ended.code, ended.out) == (OK, "transferred the leadership of partition 1 of orders\n")
    assert [one.leader_node_id for one in cluster.call(rpc_methods.GET_METADATA).topics[0].partitions] == [1, 2]
    cluster.call(rpc_methods.CREATE_TOPIC, name="alone", replication_factor=1, partitions=1, leader_node_id=1)
    refused = await client_command("cluster", "transfer-leader", "alone", "--to", "2")
    assert refused.code == REFUSED
    assert f"PRECONDITION_FAILED: {cluster.results(rpc_methods.TRANSFER_LEADER)[-1][1].message}" in refused.err


@pytest.mark.parametrize("nodes", [4])
async def test_cluster_operations_can_be_started_awaited_cancelled_and_listed(
    client_command: Command, cluster: Cluster
) -> None:
    async def run_for_json(*arguments: str) -> tuple[int, str]:
        document = (await client_command("cluster", *arguments, "--json")).document
        return document["operation_id"], document["state"]

    cluster.create("orders")
    a_second_later = Fault(first=lambda: cluster.pass_time(1))
    cluster.script("GetOperation", None, a_second_later)
    moved = await client_command("cluster", "move-replica", "orders", "0", "--from", "2", "--to", "4")
    assert (moved.code, moved.out) == (OK, "operation 1: move_replica orders/0 from 2 to 4: done\n")
    reason = cluster.results(rpc_methods.GET_OPERATION)[0][1].operation.reason
    assert reason
    assert reason in moved.err

    assert await run_for_json("drain", "4", "--no-wait") == (2, "running")
    cluster.script("GetOperation", a_second_later)
    cancelled = await client_command("cluster", "operations", "cancel", "2")
    reason = cluster.call(rpc_methods.GET_OPERATION, operation_id=2).operation.reason
    assert (cancelled.code, cancelled.out) == (OK, f"operation 2: drain_node 4: cancelled; {reason}\n")
    assert await run_for_json("drain", "4", "--no-wait") == (3, "running")
    cluster.script("GetOperation", a_second_later)
    assert await run_for_json("operations", "cancel", "3") == (3, "cancelled")
    assert await run_for_json("drain", "2", "--no-wait") == (4, "running")
    cluster.pass_time(2)
    assert await run_for_json("remove-node", "2", "--no-wait") == (5, "running")
    await cluster.disconnect(2)
    cluster.pass_time(2)
    await cluster.replace_disk(3)
    assert await run_for_json("repair-node", "3", "--no-wait") == (6, "running")
    listed = await client_command("cluster", "operations", "--json")
    assert [one["state"] for one in listed.document] == ["done", "cancelled", "cancelled", "done", "done", "running"]
    assert "move_replica orders/0 from 2 to 4" in (await client_command("cluster", "operations")).out


async def test_add_node_dry_run_starts_no_operation(client_command: Command, cluster: Cluster) -> None:
    _, host, port = cluster.start_machine()
    checked = await client_command("cluster", "add-node", "3", "--peer", f"{host}:{port}", "--dry-run")
    assert (checked.code, checked.out.splitlines()[0]) == (
        OK,
        "add_node 3: the operation is possible; no replica to move",
    )
    assert "'raftmq cluster balance' gives node 3 its share" in checked.out
    assert not cluster.call(rpc_methods.LIST_OPERATIONS).operations
    assert (await client_command("cluster", "add-node", "4", "--peer", "nowhere")).code == USAGE
    missing = await client_command("cluster", "add-node", "4")
    assert (missing.code, "--peer must give the address at which other nodes reach it" in missing.err) == (USAGE, True)
    refused = await client_command("cluster", "operations", "cancel", "7")
    assert refused.code == REFUSED
    assert "UNKNOWN_OPERATION" in refused.err
    assert (await client_command("cluster", "operations", "cancel")).code == USAGE


async def test_cluster_balance_previews_and_then_moves_replicas(client_command: Command, cluster: Cluster) -> None:
    def as_if_large(response: cluster_pb2.BalanceResponse) -> None:
        for move in response.operation.plan.moves:
            move.bytes = 3_000_000
            response.operation.plan.duration.FromSeconds(600)

    cluster.call(
        rpc_methods.CREATE_TOPIC, name="t", partitions=2, replication_factor=1, assignments=[{"node_ids": [1]}] * 2
    )
    cluster.edits["Balance"] = as_if_large
    checked = await client_command("cluster", "balance", "--dry-run")
    assert (checked.code, list(cluster.call(rpc_methods.LIST_OPERATIONS).operations)) == (OK, [])
    (move,) = cluster.results(rpc_methods.BALANCE)[0][1].operation.plan.moves
    assert "the operation is possible; 1 replica to move, 3.0 MB, about 10 min\n" in checked.out
    assert f"'raftmq cluster move-replica t {move.partition} --from 2 --to 1'" in checked.out
    assert "2 -> 1" in checked.out
    cluster.script("GetOperation", None, Fault(first=lambda: cluster.pass_time(3)))
    made = await client_command("cluster", "balance")
    assert made.code == OK
    assert "1 replica to move," in made.out
    assert "'raftmq cluster operations cancel 1'" in made.err
    assert made.out.endswith("operation 1: balance: done\n")
    again = await client_command("cluster", "balance")
    reason = cluster.results(rpc_methods.BALANCE)[-1][1].operation.reason
    assert (again.code, again.out) == (OK, f"nothing to move: {reason}\n")
    listed = await client_command("cluster", "operations", "--json")
    assert [one["kind"] for one in listed.document] == ["balance"]


async def test_topic_alter_previews_and_starts_a_change_of_the_replication_factor(
    cluster: Cluster, client_command: Command
) -> None:
    cluster.call(rpc_methods.CREATE_TOPIC, name="t", partitions=2, replication_factor=1)
    alter = ("topic", "alter", "t", "replication_factor=2")
    checked = await client_command(*alter, "--dry-run")
    assert "2 replicas to add," in checked.out
    assert (await client_command(*alter, "retention=1d")).code == 2
    assert list(cluster.call(rpc_methods.LIST_OPERATIONS).operations) == []
    begun = (await client_command(*alter, "--no-wait", "--json")).document
    assert (begun["kind"], begun["topic"], begun["replication_factor"]) == ("change_replication_factor", "t", 2)


async def test_cluster_upgrade_raises_the_version_only_after_confirmation(
    client_command: Command, cluster: Cluster
) -> None:
    version = cluster_pb2.ClusterVersion(version=16, newest=16)
    cluster.edits["DescribeCluster"] = lambda response: response.version.CopyFrom(version)
    cluster.script(
        "RaiseClusterVersion",
        Fault(answer=cluster_pb2.RaiseClusterVersionResponse(version={"version": 17, "newest": 17})),
    )
    ready = await client_command("cluster", "upgrade")
    assert (ready.code, ready.out) == (
        OK,
        "the cluster uses version 16: that is the newest version that its nodes support\n",
    )
    version.newest = 17
    version.hold.version = 17
    version.hold.away_node_ids.append(2)
    asked = await client_command("cluster", "upgrade", stdin=b"n\n")
    assert "all nodes support 17, which adds:\n  17: durable auto-delete queues" in asked.out
    assert "Raise the cluster version?" in asked.out
    assert "node 2 is down: if it was rolled back" in asked.err
    assert (asked.code, cluster.count("RaiseClusterVersion")) == (FAILED, 0)
    ended = await client_command("cluster", "upgrade", "--yes")
    (raised,) = cluster.requests(rpc_methods.RAISE_CLUSTER_VERSION)
    assert (ended.code, raised.version, raised.validate_only) == (OK, 17, False)
    assert ended.out.endswith("the cluster uses version 17\n")
    version.CopyFrom(cluster_pb2.ClusterVersion(version=17, newest=18))
    version.behind_node_ids.append(2)
    early = await client_command("cluster", "upgrade", "--yes")
    assert (early.code, "version 18 requires node 2 to be upgraded" in early.out) == (FAILED, True)


@pytest.mark.parametrize("options", [(), ("--message-id", "erasure-7")])
async def test_tombstones_go_to_every_partition_unless_one_is_named(
    client_command: Command, options: tuple[str, ...]
) -> None:
    await client_command("topic", "create", "customers", "--compact", "--partitions", "3")
    erase = ("produce", "customers", "--tombstones", "--json")
    sent = await client_command(*erase, *options, stdin=b"ada\nbob\n")
    assert sent.document["partitions"] == {"0": 2, "1": 2, "2": 2}
    assert (await client_command(*erase, "-p", "1", stdin=b"eve\n")).document["partitions"] == {"1": 1}


async def test_queue_with_a_single_active_worker_gets_and_keeps_one_partition(
    client_command: Command, cluster: Cluster
) -> None:
    assert (await client_command("queue", "create", "exports", "exporter", "single_active_worker=true")).code == OK
    async with raftmq.connect(cluster.addresses) as client:
        single = raftmq.QueueSettings(single_active_worker=True)
        await client.admin.create_topic("imports", queue_groups={"importer": single})
        assert [len(topic.partitions) for topic in await client.admin.list_topics()] == [1, 1]
    grown = await client_command("topic", "alter", "exports", "partitions=2")
    assert (grown.code, "needs a topic with one partition" in " ".join(grown.err.split())) == (REFUSED, True)


async def test_queue_pipe_prints_the_output_and_publishes_nothing(client_command: Command, cluster: Cluster) -> None:
    cluster.create("jobs")
    await client_command("produce", "jobs", stdin=b"socks\n")
    piped = await client_command("queue", "pipe", "jobs", "packing", "--max", "1", "--wait", "1m", "--", "cat")
    assert (piped.code, piped.out) == (OK, "socks")
    async with raftmq.connect(cluster.addresses) as client:
        assert sum(offsets.high_watermark for offsets in await client.list_offsets("jobs")) == 1
