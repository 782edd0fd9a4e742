"""Updates the snapshot of messages from the source. ``make messages`` runs this module."""

from __future__ import annotations

import ast
import json
import re
from collections import defaultdict
from collections.abc import Iterator
from difflib import get_close_matches
from functools import cache
from itertools import chain
from pathlib import Path

from tests.support.messages import PLACES, SNAPSHOT

ROOT = Path(__file__).parents[3]
HEADER = """\
# The messages that tests identify by name, under the file and definition that contain them.
# `make messages` follows a message that was reworded or moved, and removes names that no test uses.
# To add a message, write its name and roughly its text under its place, and run `make messages`.
"""


def updated(places: dict[str, dict[str, str]], root: Path = ROOT) -> dict[str, dict[str, str]]:
    """Return the snapshot with each message's current text and place."""
    found: dict[str, dict[str, str]] = defaultdict(dict)
    for place, texts in places.items():
        for name, text in texts.items():
            now_at, now = _follow(root, place, text, taken=set(texts.values()))
            found[now_at][name] = now
    return found


def missing(places: dict[str, dict[str, str]], root: Path = ROOT) -> list[str]:
    """Return the names whose text is nowhere in the source. Moving a message or renaming a variable loses no text."""
    return [name for place, texts in places.items() for name, text in texts.items() if _find(root, place, text) is None]


def _find(root: Path, place: str, text: str) -> str | None:
    """Return the place that has this text with any names for its placeholders. `place` and its file come first."""
    file = place.partition("::")[0]
    in_file = templates(root, file)
    others = (templates(root, other) for other in _files(root))
    for found in chain([{place: in_file.get(place, [])}, in_file], others):
        for now_at, texts in found.items():
            if _literals(text) in map(_literals, texts):
                return now_at
    return None


@cache
def _files(root: Path) -> list[str]:
    return sorted(str(path.relative_to(root)) for path in (root / "raftmq").rglob("*.py"))


def _follow(root: Path, place: str, text: str, taken: set[str]) -> tuple[str, str]:
    """Return a message's place and text. One that has only moved keeps the names of its placeholders."""
    now_at = _find(root, place, text)
    if now_at == place:
        return place, text
    here = templates(root, place.partition("::")[0]).get(place, [])
    closest = get_close_matches(text, [other for other in here if other not in taken], n=1, cutoff=0)
    if now_at is not None and not get_close_matches(text, closest, cutoff=0.6):
        return now_at, text
    if not closest:
        raise SystemExit(f"{place} no longer has {text!r}. Correct its place in {SNAPSHOT}.")
    return place, closest[0]


def _literals(template: str) -> list[str]:
    return re.split(r"\{\w+\}", template)


@cache
def templates(root: Path, file: str) -> dict[str, list[str]]:
    """Return the strings of a source file as format strings, by the place that contains them."""
    found: dict[str, list[str]] = defaultdict(list)
    if (root / file).exists():
        for scope, template in _strings(ast.parse((root / file).read_text()), ""):
            found[f"{file}::{scope}"].append(template)
    return found


def _strings(node: ast.AST, scope: str) -> Iterator[tuple[str, str]]:
    match node:
        case ast.Expr(value=ast.Constant()):  # a docstring
            return
        case ast.Constant(value=str()) | ast.JoinedStr():
            yield scope, _template(node)
        case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
            scope = f"{scope}.{name}".lstrip(".")
    for child in ast.iter_child_nodes(node):
        if not (isinstance(node, ast.JoinedStr) and isinstance(child, ast.Constant)):
            yield from _strings(child, scope)


def _template(node: ast.Constant | ast.JoinedStr) -> str:
    text = ""
    names = []
    for part in getattr(node, "values", [node]):
        if isinstance(part, ast.Constant):
            text += part.value.replace("{", "{{").replace("}", "}}")
        else:
            names.append(name := _name(part.value))
            text += f"{{{name}{names.count(name) if names.count(name) > 1 else ''}}}"
    return text


def _name(value: ast.expr) -> str:
    """Name a placeholder after the variable or attribute that fills it."""
    match value:
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return name.strip("_").lower()
        case ast.Call(args=[*_, inner]) | ast.Call(func=inner) | ast.Subscript(value=inner) | ast.BinOp(left=inner):
            return _name(inner)
    return "value"


def write(places: dict[str, dict[str, str]]) -> None:
    """Write the snapshot, without the names that no test contains."""
    tests = "".join(path.read_text() for path in (ROOT / "tests").rglob("*.py"))
    used = set(re.findall(r'"([a-z0-9-]+)"', tests))
    lines = [HEADER]
    for place, texts in sorted(places.items()):
        if names := sorted(used & texts.keys()):
            lines += [
                f'["{place}"]',
                *(f"{name} = {json.dumps(texts[name], ensure_ascii=False)}" for name in names),
                "",
            ]
    SNAPSHOT.write_text("\n".join(lines))


if __name__ == "__main__":
    write(updated(PLACES))
