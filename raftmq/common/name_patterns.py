"""Regular expressions that match whole names, such as the pattern subscriptions of consumer groups.

Clients supply the expressions, and Python's ``re`` can take exponential time on a short one. This automaton runs in
time proportional to the length of the name for any expression. ``regex_parser`` defines the syntax.
"""

from __future__ import annotations

import string
from collections.abc import Callable, Iterable
from functools import lru_cache

from raftmq.common.regex_parser import RegexParser

TEXT_MAX = 4_096
STATES_MAX = 500
CACHE_MAX = 10_000

_EVERY = frozenset(string.ascii_letters + string.digits + "._-")
"""The characters of topic names."""

Build = Callable[[int], int]
"""A function from the following state to the first state of a subexpression."""


class TopicPattern(RegexParser[Build]):
    """A compiled regular expression that matches topic names.

    `characters` is the alphabet of the names to match. An unsupported expression raises ValueError, whose text is meant
    for users.
    """

    def __init__(self, text: str, characters: frozenset[str] = _EVERY) -> None:
        if len(text) > TEXT_MAX:
            raise ValueError(f"the pattern has {len(text)} characters, but at most {TEXT_MAX} are allowed")
        super().__init__(text, characters)
        self._char_transitions: list[tuple[frozenset[str], int]] = []
        """For each state, the characters that it reads and the next state."""
        self._epsilon_transitions: list[tuple[int, ...]] = []
        """For each state, the states that are entered with it."""
        self._anchors: dict[int, str] = {}
        """States that are entered only where the name begins (^) or ends ($)."""
        self._cached_next_states = lru_cache(CACHE_MAX)(self._read)
        self._repetition_copies = 0
        self._accept_state = self._add_state()
        self._start_state = self.parse()(self._accept_state)

    def matches(self, name: str) -> bool:
        """Return whether the pattern matches the whole topic name."""
        states = self._epsilon_closure({self._start_state}, begins=True, ends=not name)
        for position, char in enumerate(name, 1):
            states = self._cached_next_states(states, char, position == len(name))
        return self._accept_state in states

    def _read(self, states: frozenset[int], char: str, ends: bool) -> frozenset[int]:
        following = {after for chars, after in map(self._char_transitions.__getitem__, states) if char in chars}
        return self._epsilon_closure(following, begins=False, ends=ends)

    def _epsilon_closure(self, states: Iterable[int], *, begins: bool, ends: bool) -> frozenset[int]:
        allowed = {"^": begins, "$": ends}
        entered: set[int] = set()
        waiting = list(states)
        while waiting:
            state = waiting.pop()
            if state not in entered and allowed.get(self._anchors.get(state, ""), True):
                entered.add(state)
                waiting += self._epsilon_transitions[state]
        return frozenset(entered)

    # -- building ----------------------------------------------------------------------------------------------------

    def _add_state(self, chars: frozenset[str] = frozenset(), after: int = 0, skips: tuple[int, ...] = ()) -> int:
        if len(self._char_transitions) >= STATES_MAX:
            raise ValueError("the pattern is too long, or has too many repetitions")
        self._char_transitions.append((chars, after))
        self._epsilon_transitions.append(skips)
        return len(self._char_transitions) - 1

    def _alternation(self, options: list[Build]) -> Build:
        return lambda after: self._add_state(skips=tuple(option(after) for option in options))

    def _concatenation(self, parts: list[Build]) -> Build:
        def build(after: int) -> int:
            for part in reversed(parts):
                after = part(after)
            return after

        return build

    def _char_set(self, chars: frozenset[str]) -> Build:
        return lambda after: self._add_state(chars, after)

    def _anchor(self, char: str) -> Build:
        def build(after: int) -> int:
            state = self._add_state(skips=(after,))
            self._anchors[state] = char
            return state

        return build

    def _repetition(self, part: Build, low: int, high: int | None) -> Build:
        def build(after: int) -> int:
            if high is None:
                loop = self._add_state()
                self._epsilon_transitions[loop] = (after, part(loop))
                after = loop
            else:
                end = after
                for _ in range(high - low):
                    after = self._add_state(skips=(end, part(after)))
            for _ in range(low):
                self._repetition_copies += 1
                if self._repetition_copies > STATES_MAX:  # the repeated part may be empty, and then adds no states
                    raise ValueError("the pattern has too many repetitions")
                after = part(after)
            return after

        return build
