"""rumdl, as pyproject.toml configures it, wraps Markdown at the width of .editorconfig and changes nothing else."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from markdown_it import MarkdownIt

pytestmark = pytest.mark.extended

ROOT = Path(__file__).parents[1]
WIDTH = 120
WORDS = " ".join(["word"] * 40)


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """A directory with the repository's configuration, and no pages."""
    for name in ("pyproject.toml", ".editorconfig"):
        shutil.copy(ROOT / name, tmp_path)
    return tmp_path


def rumdl(project: Path, command: str) -> int:
    """Run a command on all pages of `project`, and return its exit code."""
    return subprocess.run([Path(sys.executable).with_name("rumdl"), command, "."], cwd=project, check=False).returncode


def rendered(page: Path) -> list[str]:
    """Return a page's HTML in pieces, with line breaks outside code blocks replaced by spaces."""
    html = MarkdownIt("commonmark").enable("table").render(page.read_text("utf-8"))
    pieces = re.split(r"(<pre>.*?</pre>)", html, flags=re.DOTALL)
    return [piece if piece.startswith("<pre>") else piece.replace("\n", " ") for piece in pieces]


@pytest.mark.parametrize("line", [WORDS, f"- {WORDS}", f"{'a' * 60} {'b' * (WIDTH - 60)}"])
def test_markdown_lint_fails_on_a_long_prose_line_until_the_formatter_wraps_it(project: Path, line: str) -> None:
    page = project / "page.md"
    page.write_text(f"{line}\n")
    assert (rumdl(project, "check"), page.read_text()) == (1, f"{line}\n")
    assert rumdl(project, "fmt") == 0
    assert max(map(len, page.read_text().splitlines())) <= WIDTH
    assert page.read_text().split() == line.split()
    assert rumdl(project, "check") == 0


@pytest.mark.parametrize(
    "text",
    [
        pytest.param(f"{'a' * 60} {'b' * (WIDTH - 61)}\n", id="full line"),
        pytest.param(f"| a | b |\n|---|---|\n| {WORDS} | c |\n", id="table"),
        pytest.param(f"```text\n{WORDS}\n```\n", id="code block"),
        pytest.param(f"1. Run:\n\n   ```sh\n   {WORDS}\n   ```\n", id="code block in a list"),
        pytest.param(f"[a long link](docs/{'a' * WIDTH}.md)\n", id="link"),
    ],
)
def test_markdown_formatter_leaves_full_lines_tables_code_blocks_and_links_unchanged(project: Path, text: str) -> None:
    page = project / "page.md"
    page.write_text(text)
    assert (rumdl(project, "check"), rumdl(project, "fmt"), page.read_text()) == (0, 0, text)


def test_markdown_formatter_keeps_an_inline_code_span_on_one_line(project: Path) -> None:
    """Some tests take commands from the manual, line by line."""
    page = project / "page.md"
    command = "`raftmq cluster add-node 4`"
    page.write_text(f"{'a' * (WIDTH - 20)} {command} {WORDS}\n")
    assert rumdl(project, "fmt") == 0
    assert f"\n{command}" in page.read_text()


def test_every_markdown_page_renders_the_same_after_line_wrapping(project: Path) -> None:
    listed = subprocess.check_output(["git", "ls-files", "*.md"], cwd=ROOT, text=True)
    pages = [page for page in listed.splitlines() if (ROOT / page).is_file()]
    assert pages
    for page in pages:
        (project / page).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / page, project / page)
    assert (rumdl(project, "fmt"), rumdl(project, "check")) == (0, 0)
    assert [page for page in pages if rendered(project / page) != rendered(ROOT / page)] == []
