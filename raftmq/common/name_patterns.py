"""Regular expressions that match whole names, such as the pattern subscriptions of consumer groups.

Clients supply the expressions, and Python's ``re`` can take exponential time on a short one. This automaton runs in
time proportional to the length of the name for any expression. It supports what RE2 and Kafka clients agree on:
characters, classes, groups, alternatives, repetitions and anchors.
"""

from __future__ import annotations

import string
from collections.abc import Callable, Iterable
from functools import lru_cache

TEXT_MAX = 4_096
STATES_MAX = 500
DEPTH_MAX = 50
"""The maximum nesting depth of groups."""
CACHE_MAX = 10_000
REPEAT_MAX = 250
"""The largest repetition count, which covers the longest topic name."""

_EVERY = frozenset(string.ascii_letters + string.digits + "._-")
"""The characters of topic names."""
_CLASSES = {
    "d": frozenset(string.digits),
    "w": frozenset(string.ascii_letters + string.digits + "_"),
    "s": frozenset(string.whitespace),
}

Build = Callable[[int], int]
"""A function from the following state to the first state of a subexpression."""


class TopicPattern:
    """A compiled regular expression that matches topic names.

    `characters` is the alphabet of the names to match. An unsupported expression raises ValueError, whose text is meant
    for users.
    """

    def __init__(self, text: str, characters: frozenset[str] = _EVERY) -> None:
        if len(text) > TEXT_MAX:
            raise ValueError(f"the pattern has {len(text)} characters, but at most {TEXT_MAX} are allowed")
        self._every = characters
        self._reads: list[tuple[frozenset[str], int]] = []
        """For each state, the characters that it reads and the next state."""
        self._skips: list[tuple[int, ...]] = []
        """For each state, the states that are entered with it."""
        self._anchors: dict[int, str] = {}
        """States that are entered only where the name begins (^) or ends ($)."""
        self._after = lru_cache(CACHE_MAX)(self._read)
        self._text, self._at = text, 0
        self._depth = 0
        self._copies = 0
        self._end = self._state()
        expression = self._alternatives()
        if self._at < len(text):
            raise ValueError("the pattern has an unmatched ')'")
        self._start = expression(self._end)

    def matches(self, name: str) -> bool:
        """Return whether the pattern matches the whole topic name."""
        states = self._entered({self._start}, begins=True, ends=not name)
        for position, char in enumerate(name, 1):
            states = self._after(states, char, position == len(name))
        return self._end in states

    def _read(self, states: frozenset[int], char: str, ends: bool) -> frozenset[int]:
        following = {after for chars, after in map(self._reads.__getitem__, states) if char in chars}
        return self._entered(following, begins=False, ends=ends)

    def _entered(self, states: Iterable[int], *, begins: bool, ends: bool) -> frozenset[int]:
        allowed = {"^": begins, "$": ends}
        found: set[int] = set()
        waiting = list(states)
        while waiting:
            state = waiting.pop()
            if state not in found and allowed.get(self._anchors.get(state, ""), True):
                found.add(state)
                waiting += self._skips[state]
        return frozenset(found)

    # -- building ----------------------------------------------------------------------------------------------------

    def _state(self, chars: frozenset[str] = frozenset(), after: int = 0, skips: tuple[int, ...] = ()) -> int:
        if len(self._reads) >= STATES_MAX:
            raise ValueError("the pattern is too long, or has too many repetitions")
        self._reads.append((chars, after))
        self._skips.append(skips)
        return len(self._reads) - 1

    def _peek(self) -> str:
        return self._text[self._at : self._at + 1]

    def _take(self) -> str:
        if self._at >= len(self._text):
            raise ValueError("the pattern ends unexpectedly: check for a missing ')' or ']', or a trailing backslash")
        self._at += 1
        return self._text[self._at - 1]

    def _alternatives(self) -> Build:
        options = [self._sequence()]
        while self._peek() == "|":
            self._at += 1
            options.append(self._sequence())
        if len(options) == 1:
            return options[0]
        return lambda after: self._state(skips=tuple(option(after) for option in options))

    def _sequence(self) -> Build:
        parts: list[Build] = []
        while self._peek() not in ("", "|", ")"):
            parts.append(self._repeated(self._single()))

        def build(after: int) -> int:
            for part in reversed(parts):
                after = part(after)
            return after

        return build

    def _single(self) -> Build:
        char = self._take()
        if char == "(":
            return self._extension() if self._peek() == "?" else self._group()
        if char in "^$":
            return lambda after: self._anchor(char, after)
        if char in "*+?{":
            raise ValueError(f"the quantifier {char!r} has nothing to repeat")
        chars = self._every if char == "." else self._class() if char == "[" else self._equivalents(self._chars(char))
        return lambda after: self._state(chars, after)

    def _extension(self) -> Build:
        """Parse a regular expression group that begins with "(?"."""
        if not self._text.startswith("?:", self._at):
            raise ValueError("groups that begin with '(?' are not supported, except for '(?:'")
        self._at += 2
        return self._group()

    def _group(self) -> Build:
        self._depth += 1
        if self._depth > DEPTH_MAX:
            raise ValueError(f"the pattern nests groups more than {DEPTH_MAX} levels deep")
        inner = self._alternatives()
        self._depth -= 1
        if self._take() != ")":
            raise ValueError("the pattern is missing a ')'")
        return inner

    def _equivalents(self, chars: frozenset[str]) -> frozenset[str]:
        """Return the characters that the pattern characters `chars` match. By default, each matches only itself."""
        return chars

    def _anchor(self, char: str, after: int) -> int:
        state = self._state(skips=(after,))
        self._anchors[state] = char
        return state

    def _chars(self, char: str) -> frozenset[str]:
        """Parse one character or escape, inside or outside of brackets, and return the characters that it matches."""
        if char != "\\":
            return frozenset(char)
        escaped = self._take()
        if escaped.lower() in _CLASSES:
            found = _CLASSES[escaped.lower()]
            return found if escaped.islower() else self._every - found
        if escaped.isalnum():
            raise ValueError(f"the escape sequence '\\{escaped}' is not supported")
        return frozenset(escaped)

    def _class(self) -> frozenset[str]:
        is_negated = self._peek() == "^"
        self._at += is_negated
        found: set[str] = set()
        is_first = True
        while is_first or self._peek() != "]":
            is_first = False
            low = self._chars(self._take())
            if self._peek() == "-" and self._text[self._at + 1 : self._at + 2] not in ("", "]"):
                self._at += 1
                high = self._chars(self._take())
                if len(low) != 1 or len(high) != 1 or min(low) > min(high):
                    raise ValueError(
                        "a character range must be two single characters in ascending order, such as [a-z]"
                    )
                found |= {char for char in self._every if min(low) <= char <= min(high)}
            else:
                found |= low
        self._at += 1
        listed = self._equivalents(frozenset(found))
        return self._every - listed if is_negated else listed

    def _repeated(self, part: Build) -> Build:
        while (char := self._peek()) and char in "*+?{":
            self._at += 1
            low, high = {"*": (0, None), "+": (1, None), "?": (0, 1)}.get(char) or self._bounds()
            if self._peek() == "?":  # a lazy quantifier matches the same names
                self._at += 1
            part = self._repetition(part, low, high)
        return part

    def _bounds(self) -> tuple[int, int | None]:
        text, closed, _ = self._text[self._at :].partition("}")
        first, comma, last = text.partition(",")
        if not closed or not first.isdecimal() or (last and not last.isdecimal()):
            raise ValueError("a repetition must have the form {2}, {2,} or {2,5}")
        self._at += len(text) + 1
        low, high = int(first), int(last) if last else None if comma else int(first)
        if low > REPEAT_MAX or (high is not None and not low <= high <= REPEAT_MAX):
            raise ValueError(
                f"a repetition count must be at most {REPEAT_MAX}, and the minimum must not exceed the maximum"
            )
        return low, high

    def _repetition(self, part: Build, low: int, high: int | None) -> Build:
        def build(after: int) -> int:
            if high is None:
                loop = self._state()
                self._skips[loop] = (after, part(loop))
                after = loop
            else:
                end = after
                for _ in range(high - low):
                    after = self._state(skips=(end, part(after)))
            for _ in range(low):
                self._copies += 1
                if self._copies > STATES_MAX:  # the repeated part may be empty, and then adds no states
                    raise ValueError("the pattern has too many repetitions")
                after = part(after)
            return after

        return build
