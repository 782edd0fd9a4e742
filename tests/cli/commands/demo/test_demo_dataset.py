"""The demo turns the rows of an input file into records."""

from __future__ import annotations

import gzip
import json
import sys
import zipfile
from pathlib import Path

import pytest

from raftmq.cli.commands.demo import dataset
from raftmq.cli.commands.demo.dataset import Dataset, DatasetError, Record

CSV = "tail,place\nN1,Zürich\n,Paris\nNA,Rom\n"


def write(path: Path, text: str) -> Path:
    path.write_text(text, encoding="utf-8")
    return path


def test_demo_csv_row_becomes_a_keyed_json_record_that_includes_its_row_number(tmp_path: Path) -> None:
    data = dataset.from_file(write(tmp_path / "a.csv", CSV), "tail")
    assert list(data.records()) == [
        Record(0, b"N1", '{"tail":"N1","place":"Zürich","row":0}'.encode()),
        Record(1, None, b'{"tail":"","place":"Paris","row":1}'),
        Record(2, b"NA", b'{"tail":"NA","place":"Rom","row":2}'),
    ]


def test_demo_treats_na_and_empty_cells_as_missing_keys(tmp_path: Path) -> None:
    data = Dataset(write(tmp_path / "a.csv", CSV), "tail", frozenset({"", "NA"}))
    assert [record.key for record in data.records()] == [b"N1", None, None]


def test_demo_records_have_no_key_without_a_key_column(tmp_path: Path) -> None:
    data = dataset.from_file(write(tmp_path / "a.csv", CSV), None)
    assert [record.key for record in data.records()] == [None, None, None]


def test_demo_row_count_respects_the_limit(tmp_path: Path) -> None:
    data = dataset.from_file(write(tmp_path / "a.csv", CSV), None)
    assert (data.count(), data.count(2), data.count(9)) == (3, 2, 3)


def test_demo_reads_json_lines(tmp_path: Path) -> None:
    data = dataset.from_file(write(tmp_path / "a.jsonl", '{"k": 5, "v": [1]}\n\n{"k": null}\n'), "k")
    assert [(r.key, json.loads(r.value)) for r in data.records()] == [
        (b"5", {"k": 5, "v": [1], "row": 0}),
        (None, {"k": None, "row": 1}),
    ]


@pytest.mark.parametrize(
    "line",
    [
        '{"row": "mine", "k": {"row": 7}}',
        r'{"k": "half of a pair: \ud800"}',
        '{"k": ' + "[" * 300 + "]" * 300 + "}",
        '{"k": 123456789012345678901234567890, "x": 1e-7}',
    ],
    ids=["own-row-field", "surrogate", "deep", "numbers"],
)
def test_demo_record_preserves_json_with_deep_nesting_surrogates_or_big_numbers(tmp_path: Path, line: str) -> None:
    _, record = dataset.from_file(write(tmp_path / "a.jsonl", f"{line}\n{line}\n"), "k").records()
    assert json.loads(record.value) == json.loads(line) | {"row": 1}
    assert dataset.row_number(record.value) == 1


@pytest.mark.parametrize("value", [None, b"", b"text", b'{"row":1,"x":2}'])
def test_demo_row_number_is_minus_1_for_a_record_value_that_the_demo_did_not_produce(value: bytes | None) -> None:
    assert dataset.row_number(value) == -1


def test_demo_reads_gzip_and_zip_files_like_plain_ones(tmp_path: Path) -> None:
    plain = dataset.from_file(write(tmp_path / "a.csv", CSV), "tail")
    with gzip.open(tmp_path / "b.csv.gz", "wt", encoding="utf-8") as packed:
        packed.write(CSV)
    with zipfile.ZipFile(tmp_path / "c.csv.zip", "w") as archive:
        archive.write(tmp_path / "a.csv", "a.csv")
    for name in ("b.csv.gz", "c.csv.zip"):
        assert list(dataset.from_file(tmp_path / name, "tail").records()) == list(plain.records())


@pytest.mark.parametrize(
    ("name", "text", "problem"),
    [
        ("a.csv", "x,y\n1,2\n", r"line 1: there is no column 'tail' among x, y"),
        ("a.csv", "tail,y\n1,2,3\n", r"line 2: the row has 3 fields, but the header has 2"),
        ("a.csv", "tail,y\n1\n", r"line 2: the row has 1 field, but the header has 2"),
        ("a.jsonl", '{"tail": 1}\nnope\n', r"line 2: invalid JSON"),
        ("a.jsonl", "[1]\n", r"line 1: found an array, but each line must be a JSON object"),
        ("a.csv.zip", "no zip", r"cannot be read: File is not a zip file"),
        ("a.csv.gz", "no gzip", r"line 1: there is no column 'tail' among no gzip"),
    ],
)
def test_invalid_demo_input_file_is_rejected_with_the_reason(
    tmp_path: Path, name: str, text: str, problem: str
) -> None:
    data = dataset.from_file(write(tmp_path / name, text), "tail")
    with pytest.raises(DatasetError, match=problem):
        data.count()


def test_demo_rejects_input_that_is_not_utf8(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_bytes(b"tail\n\xff\n")
    with pytest.raises(DatasetError, match="line 2: not valid UTF-8"):
        dataset.from_file(tmp_path / "a.csv", "tail").count()


def test_demo_reads_a_utf16_semicolon_csv_like_a_plain_one(tmp_path: Path) -> None:
    plain = dataset.from_file(write(tmp_path / "a.csv", CSV), "tail")
    windows = CSV.replace(",", ";").replace("\n", "\r\n").encode("utf-16")
    (tmp_path / "b.csv").write_bytes(windows)
    found = dataset.from_file(tmp_path / "b.csv", "Tail")
    assert list(found.records()) == list(plain.records())
    assert [*found.notes][1:] == ["its columns are separated by semicolons", "the key is column 'tail'"]


def test_demo_rejects_a_missing_file_or_unknown_extension(tmp_path: Path) -> None:
    with pytest.raises(DatasetError, match="is not a file; --input takes"):
        dataset.from_file(tmp_path / "a.csv", None)
    with pytest.raises(DatasetError, match="its name must end with one of"):
        dataset.from_file(write(tmp_path / "a.parquet", ""), None)


async def test_demo_reads_its_sample_flights_dataset_from_a_cached_zip_file(tmp_path: Path) -> None:
    file = tmp_path / dataset.FLIGHTS_FILE
    file.parent.mkdir(parents=True)
    with zipfile.ZipFile(file, "w") as archive:
        archive.writestr("flights.csv", "tailnum,dest\nN1,IAH\nNA,ORD\n")
    data = await dataset.flights_dataset(tmp_path)
    assert [record.key for record in data.records()] == [b"N1", None]


async def test_failed_demo_dataset_download_suggests_the_input_option(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "executable", "/bin/false")
    with pytest.raises(DatasetError, match="cannot be installed from PyPI"):
        await dataset.flights_dataset(tmp_path)
