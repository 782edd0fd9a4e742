"""Writes Markdown, and adapts GitHub's dialect to Python-Markdown's."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence

_CODE_OR_LINK = re.compile(
    r"^ *(?P<fence>`{3,}).*?^ *(?P=fence) *$"  # a code block
    r"|(?P<ticks>`+)[^`]+(?P=ticks)"  # a code span
    r"|(?<!\\)\]\((?P<target>[^)\s]+)\)",
    re.MULTILINE | re.DOTALL,
)
_CODE_SPAN = re.compile(r"(`+[^`]+`+)")
_LIST_MARKER = re.compile(r"(?:[-*]|\d+\.) ")


def escape(text: str) -> str:
    """Keep characters of plain text from being read as markup. Code spans stay as they are."""
    parts = _CODE_SPAN.split(text)
    parts[::2] = [re.sub(r"([\\*\[\]|])", r"\\\1", part).replace("<", "&lt;") for part in parts[::2]]
    return "".join(parts)


def paragraphs(text: str) -> str:
    """Format a comment or a help text. Paragraphs that are laid out by indentation keep their layout."""
    blocks = [block.strip("\n") for block in re.split(r"\n\s*\n", text) if block.strip()]
    return "\n\n".join(
        code_block(block.replace("\b\n", "")) if _is_laid_out(block) else escape(block) for block in blocks
    )


def _is_laid_out(block: str) -> bool:
    return not block.startswith("- ") and re.search(r"^(\x08| {2})", block, re.MULTILINE) is not None


def table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Format a table, or nothing if there are no rows. Line breaks in a cell become spaces."""
    lines = [f"| {' | '.join(' '.join(cell.split()) for cell in row)} |" for row in rows]
    return "\n".join([f"| {' | '.join(headings)} |", "|---" * len(headings) + "|", *lines]) if lines else ""


def code_block(text: str, language: str = "text") -> str:
    fence = "`" * max([3, *(len(run) + 1 for run in re.findall(r"`+", text))])
    return f"{fence}{language}\n{text.rstrip()}\n{fence}"


def page(blocks: Iterable[str]) -> str:
    return "\n\n".join(block for block in blocks if block) + "\n"


def replace_links(text: str, replace: Callable[[str], str]) -> str:
    """Pass the target of each link and image through `replace`, except in code."""
    return _CODE_OR_LINK.sub(lambda found: f"]({replace(found['target'])})" if found["target"] else found[0], text)


def from_github(text: str) -> str:
    """Adapt a page where the two dialects differ.

    Python-Markdown needs the contents of a list item indented by four spaces and a blank line before an item that
    follows a nested block. It also shows the backslash of an escaped pipe in a table's code span.
    """
    lines: list[str] = []
    indent = 0
    is_in_code = has_blocks = False
    for line in text.splitlines():
        if not is_in_code and (marker := _LIST_MARKER.match(line)):
            if has_blocks and lines[-1]:
                lines.append("")
            indent = len(marker[0])
            has_blocks = False
        elif indent and line.startswith(" " * indent):
            has_blocks = has_blocks or not lines[-1]
            line = "    " + line[indent:]
        elif line:
            indent = 0
            has_blocks = False
        if line.lstrip().startswith("```"):
            is_in_code = not is_in_code
        elif not is_in_code and line.startswith("|"):
            line = _CODE_SPAN.sub(lambda span: span[0].replace("\\|", "|"), line)
        lines.append(line)
    return "\n".join(lines) + "\n"
