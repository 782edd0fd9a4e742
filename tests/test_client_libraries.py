"""What can be checked of the Go and TypeScript clients without their toolchains. ``make clients`` checks the rest."""

from __future__ import annotations

import re
import textwrap
from pathlib import Path

import pytest

from raftmq.errors import RaftmqError
from tools import client_stubs

ROOT = Path(__file__).parent.parent
GUIDE = (ROOT / "docs" / "build/grpc.md").read_text(encoding="utf-8")


def lines_of(files: list[Path]) -> int:
    assert files
    return sum(len(file.read_text(encoding="utf-8").splitlines()) for file in files)


@pytest.mark.parametrize("name", client_stubs.TABLES)
def test_generated_error_and_method_tables_of_go_and_typescript_clients_are_up_to_date(name: str) -> None:
    assert (client_stubs.CLIENTS / name).read_text(encoding="utf-8") == client_stubs.TABLES[name](), "run 'make stubs'"


@pytest.mark.parametrize("name", ["go/orders/main.go", "typescript/src/orders.ts"])
def test_go_and_typescript_order_examples_each_have_fewer_than_90_lines(name: str) -> None:
    assert lines_of([ROOT / "examples" / "grpc" / name]) < 90


def test_go_guide_quotes_the_tested_examples() -> None:
    guide = (ROOT / "docs/build/go.md").read_text(encoding="utf-8")
    sections = guide.partition("\n## A producer\n")[2].partition("\n## Other calls\n")[0]
    snippets = re.findall(r"```go\n(.*?)```", sections, re.DOTALL)
    for snippet, name in zip(snippets, ("producer", "worker", "member"), strict=True):
        source = (ROOT / "examples/grpc/go" / name / "main.go").read_text(encoding="utf-8")
        assert textwrap.indent(snippet, "\t") in source


def test_grpc_guide_lists_each_error_reason_once_with_the_retriable_ones_first() -> None:
    table = GUIDE.partition("| What to do | Reasons |\n|---|---|\n")[2].partition("\n\n")[0]
    rows = [re.findall(r"`(\w+)`", row) for row in table.splitlines()]
    assert sorted(reason for row in rows for reason in row) == client_stubs.reasons()
    assert sorted(rows[0] + rows[1]) == [one for one in client_stubs.reasons() if RaftmqError.by_reason[one].retriable]
