"""Regular expressions that are searched for in a name, as in RabbitMQ's policies and its management API.

A pattern is compiled into a deterministic automaton, so a search costs one table lookup per byte of the name, whatever
the pattern is. A pattern whose compilation would exceed `STEPS_MAX` is rejected. Users' patterns therefore cannot stall
a node.

The syntax is that of ``regex_parser``, plus lookahead, lookbehind and a leading ``(?i)``. RE2 would not do: it has no
lookahead, and ``^(?!amq\\.)`` is the most common policy pattern. Like RabbitMQ, patterns match the bytes of UTF-8.
"""

from __future__ import annotations

import re
from array import array
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from raftmq.common.name_patterns import Build, TopicPattern

STEPS_MAX = 100_000
"""The maximum work of compiling one pattern. A step takes about half a microsecond."""
PATTERN_BYTES_MAX = 1_024
_STEPS_PER_SPLIT = 10
"""The cost of one operation on a set of bytes."""
_BYTES = frozenset(map(chr, range(256)))
_LOOKAROUND = re.compile(r"\?(<?)([=!])")
_IGNORE_CASE = "(?i)"

_States = frozenset[int]
_Conditions = frozenset[tuple[int, _States]]
"""The lookaheads that are not decided yet, each with the states that its own expression has reached."""
_Thread = tuple[int, _Conditions]
"""A state of the nondeterministic automaton, and the conditions on which it was reached."""


class _Lookaround(NamedTuple):
    start: int
    end: int
    is_behind: bool
    is_negated: bool


class _DfaState(NamedTuple):
    """A state of the pattern's deterministic automaton (DFA), reached after reading a prefix of the input."""

    threads: frozenset[_Thread]
    behind: _States
    """The states that the expressions of all lookbehinds have reached."""
    begins: bool = False


class SearchPattern:
    """A compiled pattern. An unsupported or too complex pattern raises ValueError, whose text is meant for users."""

    def __init__(self, text: str, *, ignore_case: bool = False) -> None:
        compiler = _Compiler(text.removeprefix(_IGNORE_CASE), ignore_case or text.startswith(_IGNORE_CASE))
        self._transition_table: list[array[int] | None] = []
        """For each state, the next state by byte, or None if no further byte changes the result."""
        self._is_accepting_by_state: list[bool] = []
        for row, accepts in compiler.states():
            self._transition_table.append(row)
            self._is_accepting_by_state.append(accepts)
        self.steps = compiler.steps
        """The work that compiling took. It also bounds the size of the tables."""

    def search(self, name: str) -> bool:
        """Return whether the pattern matches any part of `name`."""
        rows = self._transition_table
        state = 0
        for byte in name.encode(errors="replace"):
            if (row := rows[state]) is None:
                break
            state = row[byte]
        return self._is_accepting_by_state[state]


class _Compiler(TopicPattern):
    """Parses a pattern with lookarounds, and makes its automaton deterministic by the subset construction."""

    def __init__(self, text: str, ignore_case: bool) -> None:
        self.steps = 0
        self._ignore_case = ignore_case
        self._lookarounds: dict[int, _Lookaround] = {}
        """The states that are entered only where a lookaround holds."""
        self._is_in_lookaround = False
        if "[:" in text and ":]" in text:
            raise ValueError("POSIX classes such as [[:digit:]] are not supported: use a range such as [0-9]")
        if len(encoded := text.encode(errors="replace")) > PATTERN_BYTES_MAX:
            raise ValueError(f"a pattern must be at most {PATTERN_BYTES_MAX} bytes long, not {len(encoded)}")
        super().__init__(encoded.decode("latin-1"), _BYTES)
        self._spend_step_budget(
            len(encoded) + text.count("(") * (self._repetition_copies + len(self._char_transitions))
        )  # repeated groups are rebuilt
        self._char_transitions[self._accept_state] = (_BYTES, self._accept_state)  # a match may be followed by anything
        self._lookbehind_start_states = {look.start for look in self._lookarounds.values() if look.is_behind}

    def _spend_step_budget(self, steps: int) -> None:
        self.steps += steps
        if self.steps > STEPS_MAX:
            raise ValueError("the pattern is too complex: use fewer alternatives, wildcards and counted repetitions")

    # -- parsing -----------------------------------------------------------------------------------------------------

    def _equivalent_chars(self, chars: frozenset[str]) -> frozenset[str]:
        self._spend_step_budget(len(chars))
        return chars | {char.swapcase() for char in chars if char.isascii()} if self._ignore_case else chars

    def _parse_extension(self) -> Build:
        if (match := _LOOKAROUND.match(self._text, self._cursor)) is None:
            if not self._text.startswith("?:", self._cursor):
                raise ValueError("a group that begins with '(?' must be '(?:', a lookahead or a lookbehind")
            return super()._parse_extension()
        if self._is_in_lookaround:
            raise ValueError("a lookahead or lookbehind must not contain another one")
        self._cursor = match.end()
        self._is_in_lookaround = True
        inner = self._parse_group()
        self._is_in_lookaround = False

        def build(after: int) -> int:
            state = self._add_state(skips=(after,))
            end = self._add_state()
            self._lookarounds[state] = _Lookaround(inner(end), end, bool(match[1]), match[2] == "!")
            return state

        return build

    # -- the subset construction -------------------------------------------------------------------------------------

    def states(self) -> Iterator[tuple[array[int] | None, bool]]:
        """Yield the transitions of each deterministic state, and whether a name that ends in it matches."""
        positions = [_DfaState(frozenset(), frozenset(), begins=True)]
        numbers = {positions[0]: 0}
        for number, position in enumerate(positions):  # the list grows
            threads, behind = self._closure(position, ends=False)
            if (self._accept_state, frozenset()) in threads:
                yield None, True
                continue
            row = array("H")
            for block in self._byte_classes(threads, behind):
                after = self._next_dfa_state(threads, behind, next(iter(block)))
                if (target := numbers.setdefault(after, len(positions))) == len(positions):
                    positions.append(after)
                if not row:  # the largest block comes first
                    row = array("H", [target]) * len(_BYTES)
                    continue
                self._spend_step_budget(len(block))
                for char in block:
                    row[ord(char)] = target
            accepts = any(state == self._accept_state for state, _ in self._closure(position, ends=True)[0])
            yield None if row.count(number) == len(row) else row, accepts

    def _closure(self, position: _DfaState, *, ends: bool) -> tuple[set[_Thread], _States]:
        """Compute the automaton's epsilon closure at `position`, evaluating lookarounds that need no further input."""
        behind = self._reachable_states(position.behind | self._lookbehind_start_states, position, ends)
        allowed = {"^": position.begins, "$": ends}
        waiting: list[_Thread] = [(self._start_state, frozenset())]  # a match may begin anywhere
        for state, earlier in position.threads:
            if (left := self._undecided_lookaheads(earlier, position, ends)) is not None:
                waiting.append((state, left))
        visited: set[_Thread] = set()
        while waiting:
            self._spend_step_budget(2)
            state, conditions = thread = waiting.pop()
            if thread in visited or not allowed.get(self._anchors.get(state, ""), True):
                continue
            visited.add(thread)
            if (look := self._lookarounds.get(state)) is not None:
                if look.is_behind and (look.end in behind) == look.is_negated:
                    continue
                added = () if look.is_behind else [(state, frozenset([look.start]))]
                if (left := self._undecided_lookaheads(added, position, ends)) is None:
                    continue
                conditions |= left
            waiting += [(after, conditions) for after in self._epsilon_transitions[state]]
        return {thread for thread in visited if self._char_transitions[thread[0]][0]}, behind

    def _reachable_states(self, states: _States, position: _DfaState, ends: bool) -> _States:
        reached = self._epsilon_closure(states, begins=position.begins, ends=ends)
        self._spend_step_budget(2 * len(reached) + len(states))
        return reached

    def _undecided_lookaheads(
        self, conditions: Iterable[tuple[int, _States]], position: _DfaState, ends: bool
    ) -> _Conditions | None:
        """Evaluate the pending lookahead assertions, and return those that need more input, or None if one has
        failed.
        """
        left = set()
        for state, states in conditions:
            look = self._lookarounds[state]
            reached = self._reachable_states(states, position, ends)
            reading = frozenset(reached_state for reached_state in reached if self._char_transitions[reached_state][0])
            if look.end not in reached and reading and not ends:
                left.add((state, reading))
            elif (look.end in reached) == look.is_negated:
                return None
        return frozenset(left)

    def _byte_classes(self, threads: set[_Thread], behind: _States) -> list[frozenset[str]]:
        """Group the 256 byte values into classes that cause the same automaton transition, largest class first."""
        states = set(behind)
        for state, conditions in threads:
            states.update([state], *(reading for _, reading in conditions))
        blocks = [_BYTES]
        for chars in dict.fromkeys(self._char_transitions[state][0] for state in sorted(states)):
            self._spend_step_budget(_STEPS_PER_SPLIT + len(blocks) + len(chars) // 2)
            blocks = [
                part
                for block in blocks
                for part in ((block,) if block.isdisjoint(chars) else (block & chars, block - chars))
                if part
            ]
        return sorted(blocks, key=len, reverse=True)

    def _next_dfa_state(self, threads: set[_Thread], behind: _States, char: str) -> _DfaState:
        def read(states: _States) -> _States:
            self._spend_step_budget(2 + len(states))
            return frozenset(after for chars, after in map(self._char_transitions.__getitem__, states) if char in chars)

        self._spend_step_budget(_STEPS_PER_SPLIT + len(threads))
        moved = frozenset(
            (self._char_transitions[state][1], frozenset((look, read(states)) for look, states in conditions))
            for state, conditions in threads
            if char in self._char_transitions[state][0]
        )
        return _DfaState(moved, read(behind))
