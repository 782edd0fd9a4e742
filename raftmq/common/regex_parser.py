"""Parses the regular expression syntax that RE2 and Kafka clients agree on: characters, classes, groups, alternatives,
repetitions and anchors.
"""

from __future__ import annotations

import string
from abc import ABC, abstractmethod

DEPTH_MAX = 50
"""The maximum nesting depth of groups."""
REPEAT_MAX = 250
"""The largest repetition count, which covers the longest topic name."""
_CLASSES = {
    "d": frozenset(string.digits),
    "w": frozenset(string.ascii_letters + string.digits + "_"),
    "s": frozenset(string.whitespace),
}


class RegexParser[T](ABC):
    """A recursive descent parser. A subclass decides what it builds, such as an automaton, from each construct.

    `characters` is the alphabet, from which ".", ranges and negated classes take their characters.
    """

    def __init__(self, text: str, characters: frozenset[str]) -> None:
        self._text = text
        self._cursor = 0
        self._alphabet = characters
        self._group_depth = 0

    def parse(self) -> T:
        """Parse the whole text. An unsupported expression raises ValueError, whose text is meant for users."""
        expression = self._parse_alternatives()
        if self._cursor < len(self._text):
            raise ValueError("the pattern has an unmatched ')'")
        return expression

    @abstractmethod
    def _char_set(self, chars: frozenset[str]) -> T: ...

    @abstractmethod
    def _anchor(self, char: str) -> T: ...

    @abstractmethod
    def _concatenation(self, parts: list[T]) -> T: ...

    @abstractmethod
    def _alternation(self, options: list[T]) -> T: ...

    @abstractmethod
    def _repetition(self, part: T, low: int, high: int | None) -> T: ...

    def _peek(self) -> str:
        return self._text[self._cursor : self._cursor + 1]

    def _next_char(self) -> str:
        if self._cursor >= len(self._text):
            raise ValueError("the pattern ends unexpectedly: check for a missing ')' or ']', or a trailing backslash")
        self._cursor += 1
        return self._text[self._cursor - 1]

    def _parse_alternatives(self) -> T:
        options = [self._parse_sequence()]
        while self._peek() == "|":
            self._cursor += 1
            options.append(self._parse_sequence())
        return options[0] if len(options) == 1 else self._alternation(options)

    def _parse_sequence(self) -> T:
        parts: list[T] = []
        while self._peek() not in ("", "|", ")"):
            parts.append(self._parse_quantifiers(self._parse_atom()))
        return self._concatenation(parts)

    def _parse_atom(self) -> T:
        char = self._next_char()
        if char == "(":
            return self._parse_extension() if self._peek() == "?" else self._parse_group()
        if char in "^$":
            return self._anchor(char)
        if char in "*+?{":
            raise ValueError(f"the quantifier {char!r} has nothing to repeat")
        if char == ".":
            chars = self._alphabet
        elif char == "[":
            chars = self._parse_char_class()
        else:
            chars = self._equivalent_chars(self._parse_char(char))
        return self._char_set(chars)

    def _parse_extension(self) -> T:
        """Parse a regular expression group that begins with "(?"."""
        if not self._text.startswith("?:", self._cursor):
            raise ValueError("groups that begin with '(?' are not supported, except for '(?:'")
        self._cursor += 2
        return self._parse_group()

    def _parse_group(self) -> T:
        self._group_depth += 1
        if self._group_depth > DEPTH_MAX:
            raise ValueError(f"the pattern nests groups more than {DEPTH_MAX} levels deep")
        inner = self._parse_alternatives()
        self._group_depth -= 1
        if self._next_char() != ")":
            raise ValueError("the pattern is missing a ')'")
        return inner

    def _equivalent_chars(self, chars: frozenset[str]) -> frozenset[str]:
        """Return the characters that the pattern characters `chars` match. By default, each matches only itself."""
        return chars

    def _parse_char(self, char: str) -> frozenset[str]:
        """Parse one character or escape, inside or outside of brackets, and return the characters that it matches."""
        if char != "\\":
            return frozenset(char)
        escaped = self._next_char()
        if escaped.lower() in _CLASSES:
            characters = _CLASSES[escaped.lower()]
            return characters if escaped.islower() else self._alphabet - characters
        if escaped.isalnum():
            raise ValueError(f"the escape sequence '\\{escaped}' is not supported")
        return frozenset(escaped)

    def _parse_char_class(self) -> frozenset[str]:
        is_negated = self._peek() == "^"
        self._cursor += is_negated
        characters: set[str] = set()
        is_first = True
        while is_first or self._peek() != "]":
            is_first = False
            low = self._parse_char(self._next_char())
            if self._peek() == "-" and self._text[self._cursor + 1 : self._cursor + 2] not in ("", "]"):
                self._cursor += 1
                high = self._parse_char(self._next_char())
                if len(low) != 1 or len(high) != 1 or min(low) > min(high):
                    raise ValueError(
                        "a character range must be two single characters in ascending order, such as [a-z]"
                    )
                characters |= {char for char in self._alphabet if min(low) <= char <= min(high)}
            else:
                characters |= low
        self._cursor += 1
        listed = self._equivalent_chars(frozenset(characters))
        return self._alphabet - listed if is_negated else listed

    def _parse_quantifiers(self, part: T) -> T:
        while (char := self._peek()) and char in "*+?{":
            self._cursor += 1
            low, high = {"*": (0, None), "+": (1, None), "?": (0, 1)}.get(char) or self._parse_repeat_bounds()
            if self._peek() == "?":  # a lazy quantifier matches the same names
                self._cursor += 1
            part = self._repetition(part, low, high)
        return part

    def _parse_repeat_bounds(self) -> tuple[int, int | None]:
        text, closed, _ = self._text[self._cursor :].partition("}")
        first, comma, last = text.partition(",")
        if not closed or not first.isdecimal() or (last and not last.isdecimal()):
            raise ValueError("a repetition must have the form {2}, {2,} or {2,5}")
        self._cursor += len(text) + 1
        low = int(first)
        high: int | None
        if last:
            high = int(last)
        elif comma:
            high = None
        else:
            high = low
        if low > REPEAT_MAX or (high is not None and not low <= high <= REPEAT_MAX):
            raise ValueError(
                f"a repetition count must be at most {REPEAT_MAX}, and the minimum must not exceed the maximum"
            )
        return low, high
