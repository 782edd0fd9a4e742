"""Defines mutants, which are known bugs that can be patched into the code, and the registry of all of them."""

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
    "compaction", "backups", "mirrors", "control", "clients", "rpc", "front_ends", "storage", "tiering",
    "leaks", "repair", "invariants", "read_errors", "copies", "connectivity",
)  # fmt: skip
SEEDS = 500
"""The maximum number of seeds that the simulator runs to catch a mutant."""
SEEDS_WITH_TEST = 5
"""The maximum number of seeds for a mutant that names a test. They run only if the test misses the mutant."""


@dataclass(frozen=True)
class Mutant:
    """One known bug. ``test`` is the pytest node id of a test that catches it, or empty if the simulator must."""

    name: str
    area: str
    what: str
    apply: Apply
    test: str = ""

    @property
    def seeds(self) -> int:
        """The maximum number of seeds to run for this mutant."""
        return SEEDS_WITH_TEST if self.test else SEEDS

    @property
    def digest(self) -> str:
        """A hash of the mutant's source, the helpers that it uses and its test id, which invalidates cached results."""
        return blake2b("".join([*_sources(self.apply, set()), self.test]).encode(), digest_size=8).hexdigest()


def _sources(what: Any, seen: set[str]) -> Iterator[str]:
    """Yield the source of a function or class, and of the helpers and constants of this package that it uses."""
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
    """Return a decorator that replaces the function `name` of `owner`.

    The replacement receives the original function, followed by the arguments of the call.
    """

    def put(function: Callable[..., Any]) -> None:
        original = getattr(owner, name)
        patch.setattr(owner, name, lambda *args, **more: function(original, *args, **more))

    return put


def rewrite(patch: Patch, owner: Any, name: str, old: str, new: str) -> None:
    """Replace the function `name` of `owner` with one whose source has `new` in place of `old`."""
    function = getattr(owner, name)
    source = inspect.getsource(function)
    assert source.count(old) == 1, f"{name} must contain {old!r} once"
    made: dict[str, Any] = {}
    exec(f"from __future__ import annotations\n{dedent(source.replace(old, new))}", function.__globals__, made)
    patch.setattr(owner, name, made[name])


_FOUND: dict[str, Mutant] = {}


def mutant(area: str, file: str = "", test: str = "") -> Callable[[Apply], Apply]:
    """Return a decorator that registers a function as a mutant under the function's name.

    The function's docstring describes the bug. `file` and `test` name a test that catches it.
    """

    def enter(apply: Apply) -> Apply:
        name = apply.__name__.replace("_", "-")
        assert name not in _FOUND, f"two mutants are named {name}"
        assert apply.__doc__, f"{name} needs a docstring that describes its bug"
        _FOUND[name] = Mutant(
            name, area, apply.__doc__.strip().removesuffix("."), apply, f"{file}::{test}" if test else ""
        )
        return apply

    return enter


def all_mutants() -> dict[str, Mutant]:
    """Return all mutants by name, in the order of `MODULES` regardless of the import order."""
    modules = [importlib.import_module(f"{__package__}.{module}").__name__ for module in MODULES]
    return {name: one for module in modules for name, one in _FOUND.items() if one.apply.__module__ == module}
