"""The layout of tables, which print their values verbatim."""

from __future__ import annotations

import io

import pytest
from rich.console import Console, RenderableType

from raftmq.cli import output


def test_table_prints_keys_without_emoji_or_markup_substitution() -> None:
    with output.console.capture() as capture:
        output.show(output.table("topic :x:", ("key :b:",), [("order:a:7",), ("[red]at 12:on:34",)]))
        output.console.print("order:a:7", markup=False)
    assert capture.get().split() == ["topic", ":x:", "key", ":b:", "order:a:7", "[red]at", "12:on:34", "order:a:7"]


def drawn(width: int) -> list[str]:
    file = io.StringIO()
    rows = [(0, "[green]up[/]", "1 2 3"), (1, "down", "2")]
    table = output.table("orders", ("#partition", "leadership", "replicas"), rows, markup=True)
    Console(file=file, width=width).print(table)
    return [line.rstrip() for line in file.getvalue().splitlines()]


def test_table_too_wide_for_the_terminal_prints_a_block_per_row() -> None:
    assert drawn(40) == [
        "orders",
        "partition  leadership  replicas",
        "        0  up          1 2 3",
        "        1  down        2",
    ]
    assert drawn(30) == [
        "orders",
        "partition leadership replicas",
        "        0 up         1 2 3",
        "        1 down       2",
    ]
    assert drawn(24) == [
        "orders",
        "partition   0",
        "leadership  up",
        "replicas    1 2 3",
        "",
        "partition   1",
        "leadership  down",
        "replicas    2",
        "",
    ]


LONG = "x" * 249


def topics(*names: str) -> RenderableType:
    return output.table("", ("topic", "#partitions"), [(name, 3) for name in names])


def test_piped_table_has_one_line_per_row_and_untruncated_names(capsys: pytest.CaptureFixture[str]) -> None:
    output.show(topics("orders", LONG, "by\n\x1b[2Jann"))
    assert [line.split() for line in capsys.readouterr().out.splitlines()] == [
        ["topic", "partitions"], ["orders", "3"], [LONG, "3"], ["by\ufffd\ufffd[2Jann", "3"],
    ]  # fmt: skip


def test_terminal_table_prints_a_row_with_an_overlong_name_as_a_block_and_other_rows_normally() -> None:
    file = io.StringIO()
    Console(file=file, width=80).print(topics("audit", LONG, "orders"))
    lines = [line.split() for line in file.getvalue().splitlines()]
    assert lines[:5] == [["topic", "partitions"], ["audit", "3"], ["orders", "3"], [], ["topic", lines[4][1]]]
    assert "".join(line[-1] for line in lines[4:-2]) == LONG
    assert lines[-2:] == [["partitions", "3"], []]
