"""Finds where a Python name is defined, and which of raftmq's types its public signatures use."""

from __future__ import annotations

import ast
import inspect
import sys
from collections.abc import Iterable, Iterator
from functools import cache
from importlib import import_module
from typing import Any, NamedTuple, TypeVar


class Name(NamedTuple):
    """A top-level name in the module that defines it."""

    name: str
    module: str

    @property
    def value(self) -> Any:
        return getattr(import_module(self.module), self.name)


@cache
def parse_module(name: str) -> ast.Module:
    return ast.parse(inspect.getsource(sys.modules.get(name) or import_module(name)))


def defined_name(node: ast.stmt) -> str | None:
    match node:
        case ast.ClassDef(name=name) | ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
            return name
        case ast.TypeAlias(name=ast.Name(name)) | ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name)):
            return name
    return None


def find(name: str, module: str) -> Name | None:
    """Follow the imports of `module` to the definition of `name`. Return None if raftmq's source has none."""
    if module.partition(".")[0] != "raftmq" or module.endswith("_pb2"):
        return None
    tree = parse_module(module)
    if name in map(defined_name, tree.body):
        return Name(name, module)
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom):
            for alias in node.names:
                if (alias.asname or alias.name) == name:
                    return find(alias.name, node.module or "")
    return None


def with_used_types(names: Iterable[Name]) -> set[Name]:
    """Return `names`, the types that their public signatures use, and in turn the types that those use."""
    found: set[Name] = set()
    pending = list(names)
    while pending:
        if (name := pending.pop()) not in found:
            found.add(name)
            pending.extend(_used_types(name))
    return found


def _used_types(name: Name) -> Iterator[Name]:
    value = name.value
    is_class = inspect.isclass(value) and value.__name__ == name.name
    for owner in [Name(base.__name__, base.__module__) for base in value.__mro__] if is_class else [name]:
        if not owner.module.startswith("raftmq."):
            continue
        nodes = [node for node in parse_module(owner.module).body if defined_name(node) == owner.name]
        parts = [part for node in nodes for annotation in _annotations(node) for part in ast.walk(annotation)]
        for used in {find(part.id, owner.module) for part in parts if isinstance(part, ast.Name)}:
            if used and not used.name.startswith("_") and not isinstance(used.value, TypeVar):
                yield used


def _annotations(node: ast.stmt) -> Iterator[ast.expr]:
    """Yield the expressions of a definition that the reference shows as types."""
    match node:
        case ast.ClassDef():
            for member in node.body:
                name = defined_name(member) or "_"
                is_documented_init = (
                    isinstance(member, ast.FunctionDef) and name == "__init__" and ast.get_docstring(member)
                )
                if is_documented_init or not (name.startswith("_") or isinstance(member, ast.Assign)):
                    yield from _annotations(member)
        case ast.FunctionDef() | ast.AsyncFunctionDef():
            arguments = [part.annotation for part in ast.walk(node.args) if isinstance(part, ast.arg)]
            yield from filter(None, [*arguments, node.returns])
        case ast.AnnAssign():
            yield node.annotation
        case ast.TypeAlias() | ast.Assign() if not isinstance(node.value, ast.Call):
            yield node.value
