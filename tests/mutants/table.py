"""What a mutant is, and the list of all of them."""

from __future__ import annotations

import ast
import importlib
import inspect
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from hashlib import blake2b
from textwrap import dedent
from typing import Any

import pytest

Patch = pytest.MonkeyPatch
Apply = Callable[[Patch], None]

MODULES = (
    "consensus", "voting", "pump", "snapshots", "replicas", "machines", "queues", "groups", "transactions",
    "compaction", "backups", "control", "clients", "rpc", "front_ends",
)  # fmt: skip
SEEDS = 500
"""How far the simulation is searched for a mutant."""
SEEDS_WITH_TEST = 5
"""The same, for a mutant whose test has missed it."""


@dataclass(frozen=True)
class Mutant:
    """One known bug. ``test``: the node id of a test that catches it; empty: the simulation alone has to."""

    name: str
    area: str
    what: str
    apply: Apply
    test: str = ""

    @property
    def seeds(self) -> int:
        """How many seeds are tried at most."""
        return SEEDS_WITH_TEST if self.test else SEEDS

    @property
    def digest(self) -> str:
        """Over its source, and that of whatever it uses of this package: another one is another mutant."""
        return blake2b("".join([*_sources(self.apply, set()), self.test]).encode(), digest_size=8).hexdigest()


def _sources(what: Any, seen: set[str]) -> Iterator[str]:
    """Of a function or a class of this package, and of those that it names."""
    if what.__qualname__ in seen:
        return
    seen.add(what.__qualname__)
    source = inspect.getsource(what)
    yield source
    module = vars(sys.modules[what.__module__])
    for name in sorted({node.id for node in ast.walk(ast.parse(dedent(source))) if isinstance(node, ast.Name)}):
        used = module.get(name)
        if inspect.isroutine(used) or inspect.isclass(used):
            if (used.__module__ or "").startswith(__package__):
                yield from _sources(used, seen)
        elif isinstance(used, (int, str, bytes, float, tuple)):
            yield f"{name} = {used!r}"


def instead(patch: Patch, owner: Any, name: str) -> Callable[[Callable[..., Any]], None]:
    """Put a function in the place of one of `owner`. It is given that one, and then its arguments."""

    def put(function: Callable[..., Any]) -> None:
        original = getattr(owner, name)
        patch.setattr(owner, name, lambda *args, **more: function(original, *args, **more))

    return put


_FOUND: dict[str, Mutant] = {}


def mutant(area: str, file: str = "", test: str = "") -> Callable[[Apply], Apply]:
    """Put a function into the list, under its name; its docstring says what is wrong. `file`, `test`: a test that
    catches it."""

    def enter(apply: Apply) -> Apply:
        name = apply.__name__.replace("_", "-")
        assert name not in _FOUND, f"two mutants are called {name}"
        assert apply.__doc__, f"{name} does not say what is wrong"
        _FOUND[name] = Mutant(
            name, area, apply.__doc__.strip().removesuffix("."), apply, f"{file}::{test}" if test else ""
        )
        return apply

    return enter


def all_mutants() -> dict[str, Mutant]:
    """By name, in the order of their modules, whichever was imported first."""
    modules = [importlib.import_module(f"{__package__}.{module}").__name__ for module in MODULES]
    return {name: one for module in modules for name, one in _FOUND.items() if one.apply.__module__ == module}
