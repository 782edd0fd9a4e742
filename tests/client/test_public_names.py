"""Tests that the names in the documentation can be imported."""

from __future__ import annotations

import inspect
import re
import subprocess
import sys
from pathlib import Path

import pytest

import raftmq
import raftmq.blocking
from raftmq.errors import RaftmqError

pytestmark = pytest.mark.extended

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize("line", ["import raftmq.blocking as b", "from raftmq import blocking as b"])
def test_raftmq_blocking_and_raftmq_client_blocking_import_as_the_same_module(line: str) -> None:
    program = f"{line}; import raftmq.blocking, raftmq.client; assert b is raftmq.blocking is raftmq.client.blocking"
    subprocess.run([sys.executable, "-c", f"{program}; from raftmq.blocking import connect"], check=True)


def test_every_error_class_is_exported_from_the_top_level_package() -> None:
    assert {cls for cls in RaftmqError.by_reason.values() if getattr(raftmq, cls.__name__, None) is not cls} == set()


def test_every_name_in_the_documentation_is_exported() -> None:
    pages = {*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("raftmq/client/*")}
    pages.remove(ROOT / "docs/build/go.md")  # The Go package has the same name.
    text = "\n".join(page.read_text() for page in pages if page.is_file())
    names = set(re.findall(r"\braftmq\.([A-Z]\w+|connect|blocking|errors)\b", text))
    assert len(names) > 5
    assert [name for name in sorted(names) if not hasattr(raftmq, name)] == []


def test_every_type_that_a_public_class_names_is_exported() -> None:
    exported = [getattr(module, name) for module in (raftmq.client, raftmq.blocking) for name in module.__all__]
    named = set()
    for public in filter(inspect.isclass, exported):
        annotations = [annotation for name, annotation in inspect.get_annotations(public).items() if name[0] != "_"]
        for name, method in inspect.getmembers(public, inspect.isfunction):
            if name[0] != "_":
                annotations.extend(method.__annotations__.values())
        namespace = vars(sys.modules[public.__module__])
        named.update(filter(inspect.isclass, map(namespace.get, re.findall(r"\w+", str(annotations)))))
    own = {value for value in named if value.__module__.startswith("raftmq.client.")}
    assert raftmq.client.GroupDescription in own
    hidden = {value.__name__ for value in own - set(exported) if not getattr(value, "_is_protocol", False)}
    assert hidden == set()
