"""Translates the regular expression of a RabbitMQ permission into names and prefixes. This module does no I/O.

The result never matches a name that the expression does not match. It matches fewer if the expression needs more than
literals, alternatives, optional parts, anchors and a trailing ``.*``.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from itertools import chain, product
from math import prod

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.regex_parser import RegexParser

ALTERNATIVES_MAX = 1_000
_START = "<^>"
_END = "<$>"
_ANY = "<.>"
_REST = "<.*>"
_SOME = "<.+>"
_AMBIGUOUS = re.compile(r"\{,|\\v|\[\[|\[\^?\]?(?:\\.|[^\]\\])*?(?:--|&&|~~|\|\|)")
"""Syntax that Python reads differently, or warns about. Catching the warning would affect a node's other threads."""
_WITH_EXCEPTIONS = re.compile(r"\^\(\?!\(((?:\\.|[^\\()])+)\)\$\)\(((?:\\.|[^\\()])+)\)\$")

_Sequence = tuple[str, ...]
"""One alternative of an expression. Each element is a literal character or a marker such as `_ANY`."""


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
    def matches_everything(self) -> bool:
        return "" in self.prefixes

    def __contains__(self, name: str) -> bool:
        return name in self.names or name.startswith(tuple(self.prefixes))


def compile_matcher(pattern: str) -> Callable[[str], bool]:
    """Return a function that matches a name as RabbitMQ does: by bytes, and anywhere in the name.

    It matches nothing if the pattern is empty or invalid, or may have another meaning in Python.
    """
    if pattern and not _AMBIGUOUS.search(pattern):
        with suppress(re.error, OverflowError, RecursionError):
            compiled = re.compile(pattern.encode())
            return lambda name: compiled.search(name.encode()) is not None
    return lambda _name: False


def expand_to_name_set(pattern: str) -> NameSet:
    """Return the names and prefixes that `pattern` matches. As in RabbitMQ, an empty pattern matches nothing."""
    try:
        sequences = _Expander(pattern or "^$", frozenset([_ANY])).parse()
    except ValueError:
        return NameSet(is_complete=False)
    parts = [_sequence_to_name_set(sequence) for sequence in sequences]
    prefixes = frozenset[str]().union(*(part.prefixes for part in parts))
    if "" in prefixes:
        return NameSet(prefixes=frozenset([""]))
    names = frozenset[str]().union(*(part.names for part in parts))
    return NameSet(names, prefixes, all(part.is_complete for part in parts))


def split_exceptions(pattern: str) -> tuple[str, NameSet]:
    """Split ``^(?!(A)$)(B)$``, in which the management API shows deny rules, into ``^(B)$`` and the names of A.

    Any other pattern is returned as it is, without exceptions.
    """
    if match := _WITH_EXCEPTIONS.fullmatch(pattern):
        excepted = expand_to_name_set(f"^({match[1]})$")
        if excepted.is_complete and not excepted.matches_everything:
            return f"^({match[2]})$", excepted
    return pattern, NameSet()


class _Expander(RegexParser[list[_Sequence]]):
    """Lists the alternatives of an expression: ``a(b|c)`` gives ``ab`` and ``ac``.

    Its alphabet is the one marker `_ANY`. It raises ValueError for syntax that names and prefixes cannot express.
    """

    def _parse_atom(self) -> list[_Sequence]:
        if self._peek() in "[]}":
            raise ValueError("classes and stray brackets are not expanded")
        return super()._parse_atom()

    def _parse_char(self, char: str) -> frozenset[str]:
        if char == "\\" and (char := self._next_char()).isascii() and char.isalnum():
            raise ValueError("escape sequences such as '\\d' are not expanded")
        return frozenset(char)

    def _parse_quantifiers(self, part: list[_Sequence]) -> list[_Sequence]:
        start = self._cursor
        last = self._text[self._cursor - 1]
        repeated = super()._parse_quantifiers(part)
        quantifier = self._text[start : self._cursor]
        is_group = last == ")"
        is_wildcard = quantifier in ("*", "+") and part == [(_ANY,)] and not is_group
        # After a non-ASCII character, a question mark applies to its last byte.
        is_optional = quantifier == "?" and last.isascii() and (is_group or part[0][0] not in (_START, _END))
        if quantifier and not is_wildcard and not is_optional:
            raise ValueError("only '.*', '.+' and optional parts are expanded")
        return repeated

    def _char_set(self, chars: frozenset[str]) -> list[_Sequence]:
        return [(char,) for char in chars]

    def _anchor(self, char: str) -> list[_Sequence]:
        return [(_START if char == "^" else _END,)]

    def _concatenation(self, parts: list[list[_Sequence]]) -> list[_Sequence]:
        _check_alternatives_limit(prod(map(len, parts)))
        return [tuple(chain(*choices)) for choices in product(*parts)]

    def _alternation(self, options: list[list[_Sequence]]) -> list[_Sequence]:
        _check_alternatives_limit(sum(map(len, options)))
        return list(chain(*options))

    def _repetition(self, part: list[_Sequence], low: int, high: int | None) -> list[_Sequence]:
        return [*part, ()] if high == 1 else [(_SOME if low else _REST,)]


def _check_alternatives_limit(alternatives: int) -> None:
    if alternatives > ALTERNATIVES_MAX:
        raise ValueError("the pattern has too many alternatives")


def _sequence_to_name_set(sequence: _Sequence) -> NameSet:
    is_anchored = sequence[:1] == (_START,)
    is_closed = sequence[-1:] == (_END,)
    body = list(sequence[is_anchored : len(sequence) - is_closed])
    while body[-1:] == [_REST]:
        body = body[:-1]
        is_closed = False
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
