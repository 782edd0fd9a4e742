"""Translates the regular expression of a RabbitMQ permission into names and prefixes. This module does no I/O.

The result never matches a name that the expression does not match. It matches fewer if the expression needs more than
literals, alternatives, optional parts, anchors and a trailing ``.*``.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Callable
from contextlib import suppress
from itertools import product

from raftmq.common.frozen_dataclass import frozen

ALTERNATIVES_MAX = 1_000
_START, _END, _ANY, _REST, _SOME = "<^>", "<$>", "<.>", "<.*>", "<.+>"
_SPECIAL = {"^": _START, "$": _END, ".": _ANY, ".*": _REST, ".+": _SOME}
_TOKEN = re.compile(r"\\[^a-zA-Z0-9]|\.[*+]|\(\?:|.", re.DOTALL)
_UNSUPPORTED = frozenset("\\[]{}*+?")

_Sequence = tuple[str, ...]
"""One alternative of an expression. Each element is a literal character or a value of `_SPECIAL`."""


@frozen
class NameSet:
    """The exact names and the prefixes that a permission's regular expression matches. The empty prefix stands for all
    names.
    """

    names: frozenset[str] = frozenset()
    prefixes: frozenset[str] = frozenset()
    is_complete: bool = True
    """Whether the expression matches no other name."""

    @property
    def is_everything(self) -> bool:
        return "" in self.prefixes

    def __contains__(self, name: str) -> bool:
        return name in self.names or name.startswith(tuple(self.prefixes))


def matcher(pattern: str) -> Callable[[str], bool]:
    """Return a function that matches a name as RabbitMQ does: by bytes, and anywhere in the name.

    It matches nothing if the pattern is empty or invalid, or may have another meaning in Python.
    """
    if pattern and not re.search(r"\{,|\\v", pattern):
        with suppress(re.error, Warning, OverflowError, RecursionError), warnings.catch_warnings(action="error"):
            compiled = re.compile(pattern.encode())
            return lambda name: compiled.search(name.encode()) is not None
    return lambda _name: False


def expand(pattern: str) -> NameSet:
    """Return the names and prefixes that `pattern` matches. As in RabbitMQ, an empty pattern matches nothing."""
    tokens = _TOKEN.findall(pattern or "^$")[::-1]
    try:
        sequences = _alternatives(tokens)
    except (ValueError, RecursionError):
        return NameSet(is_complete=False)
    if tokens:  # A closing parenthesis has no opening one.
        return NameSet(is_complete=False)
    parts = [_names_of(sequence) for sequence in sequences]
    prefixes = frozenset[str]().union(*(part.prefixes for part in parts))
    if "" in prefixes:
        return NameSet(prefixes=frozenset([""]))
    names = frozenset[str]().union(*(part.names for part in parts))
    return NameSet(names, prefixes, all(part.is_complete for part in parts))


def _alternatives(tokens: list[str]) -> list[_Sequence]:
    """Parse regular expression tokens up to a closing parenthesis, and expand them: ``a(b|c)`` gives ``ab`` and ``ac``.

    `tokens` is in reverse order, and is consumed. Raises ValueError if the pattern cannot be expanded.
    """
    found: list[_Sequence] = []
    current: list[_Sequence] = [()]
    while tokens and tokens[-1] != ")":
        if tokens[-1] == "|":
            tokens.pop()
            found, current = found + current, [()]
            continue
        choices = _atom(tokens)
        if len(found) + len(current) * len(choices) > ALTERNATIVES_MAX:
            raise ValueError("the pattern has too many alternatives")
        current = [before + choice for before, choice in product(current, choices)]
    return found + current


def _atom(tokens: list[str]) -> list[_Sequence]:
    token = tokens.pop()
    if token in ("(", "(?:"):
        choices = _alternatives(tokens)
        if not tokens:
            raise ValueError("the regular expression is missing a ')'")
        tokens.pop()
    elif token in _UNSUPPORTED:
        raise ValueError(f"the regular expression syntax {token} is not supported")
    else:
        choices = [(_SPECIAL.get(token, token[-1]),)]
    # After ".*" a question mark makes the match lazy, and after a non-ASCII character it applies to its last byte.
    if tokens[-1:] == ["?"] and token.isascii() and token not in ("^", "$", ".*", ".+"):
        tokens.pop()
        choices.append(())
    return choices


def _names_of(sequence: _Sequence) -> NameSet:
    is_anchored, is_closed = sequence[:1] == (_START,), sequence[-1:] == (_END,)
    body = list(sequence[is_anchored : len(sequence) - is_closed])
    while body[-1:] == [_REST]:
        body, is_closed = body[:-1], False
    if body == [_SOME] or (not (is_anchored and is_closed) and body in ([], [_ANY])):  # No name is empty.
        return NameSet(prefixes=frozenset([""]))
    if {_START, _END, _REST, _SOME} & set(body):
        return NameSet(is_complete=False)
    # An unescaped dot matches any character, but its author almost always means a dot.
    text = frozenset(["".join("." if token == _ANY else token for token in body)]) - {""}
    is_complete = is_anchored and _ANY not in body
    return (
        NameSet(names=text, is_complete=is_complete) if is_closed else NameSet(prefixes=text, is_complete=is_complete)
    )
