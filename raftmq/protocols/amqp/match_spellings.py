"""Remembers how a binding of a headers exchange spelled ``x-match``, for the management API.

A stored binding has only the meaning, which several spellings share: a missing ``x-match`` means "all", and "-with-x"
matters only if a header begins with "x-". A spelling other than the usual one is kept in the label, under the key
"ignored". Bindings that differ only in that are one binding, which keeps its first spelling.
"""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import replace

from raftmq.core.metadata.exchanges import LABEL_BYTES_MAX, Binding, ExchangeKind
from raftmq.definitions.resources import without_ignored_arguments
from raftmq.protocols.amqp.wire.field_tables import Table


def usual_match(binding: Binding) -> str | None:
    """Return the ``x-match`` that is shown for a binding whose label has no spelling."""
    if not binding.headers:
        return None
    with_x = any(name.startswith("x-") and name != "x-match" for name, _ in binding.headers)
    return ("any" if binding.any else "all") + ("-with-x" if with_x else "")


def with_spelling(kind: ExchangeKind, binding: Binding, arguments: Table) -> Binding:
    """Add the spelling in `arguments` to the result of ``build_binding``, unless the label gets too long."""
    return _spelled(binding, arguments.get("x-match")) if kind is ExchangeKind.HEADERS else binding


def _spelled(binding: Binding, match: str | None) -> Binding:
    if match == usual_match(binding):
        return binding
    label = json.dumps({**json.loads(binding.label or "{}"), "ignored": {"x-match": match}})
    return replace(binding, label=label) if len(label) <= LABEL_BYTES_MAX else binding


def all_spellings(binding: Binding) -> list[Binding]:
    """Return every form in which an AMQP client's binding may already be stored, beginning with `binding` itself."""
    usual = replace(binding, label=without_ignored_arguments(binding.label))
    matches = ("any", "any-with-x") if binding.any else (None, "all", "all-with-x")
    return [binding, *(_spelled(usual, match) for match in matches)]


def as_spelled(binding: Binding, arguments: Table) -> Table:
    """Return the `arguments` of a stored binding with the spelling in its label."""
    with suppress(ValueError, TypeError, KeyError, RecursionError):  # users can write any label
        match = json.loads(binding.label)["ignored"]["x-match"]
        others = {name: value for name, value in arguments.items() if name != "x-match"}
        return others if match is None else others | {"x-match": str(match)}
    return arguments
