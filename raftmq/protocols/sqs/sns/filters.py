"""Subscription filter policies, which match a message's attributes or its body. This does no IO.

    {"kind": ["sock", {"prefix": "shoe"}], "price": [{"numeric": [">", 0, "<=", 100]}]}

Every key must match one of its conditions. For a list in the message, one matching element is enough. ``$or`` holds
policies of which one must match. As in SNS, a key with dots is a path: ``{"a.b": 1}`` and ``{"a": {"b": 1}}`` are the
same, in policies and in messages.

A policy is validated and compiled once. It has at most `COMBINATIONS_MAX` conditions and none of them backtracks, which
bounds the number of passes over a message.
"""

from __future__ import annotations

import ipaddress
import json
import operator
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

from raftmq.common.frozen_dataclass import frozen

KEYS_MAX = 5
COMBINATIONS_MAX = 150
"""The limit for the product, over all keys, of their conditions and their depth. The branches of ``$or`` add up."""
NUMBER_MAX = 10**9
DIGITS = 5
"""Numbers are compared to this many decimal places."""
STARS_MAX = 3
PATTERNS_MAX = 10
"""The maximum number of patterns in one anything-but, which counts as one condition."""
DEPTH_MAX = 32
OR = "$or"

Test = Callable[[Any], bool]
"""A predicate on one value: a string, a number, true, false or null."""
_COMPARISONS = {"=": operator.eq, "<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}


class BadPolicy(ValueError):
    """A filter policy is invalid. The message says why."""


@frozen
class _LeafCondition:
    tests: tuple[Test, ...]
    if_present: bool
    if_absent: bool

    def matches(self, values: Sequence[Any]) -> bool:
        plain = [value for value in values if not isinstance(value, dict)]
        if not plain:
            return self.if_absent
        return self.if_present or any(test(value) for test in self.tests for value in plain)


@frozen
class Policy:
    """A compiled filter policy, or a nested part of one."""

    keys: tuple[tuple[str, _LeafCondition | Policy], ...]
    branches: tuple[Policy, ...]
    combinations: int
    leaves: int
    """The number of keys with conditions, along the ``$or`` branch that has the most."""

    @property
    def nesting_depth(self) -> int:
        """The number of levels of this policy, including those of ``$or``."""
        nested = [*self.branches, *(below for _, below in self.keys if isinstance(below, Policy))]
        return 1 + max((below.nesting_depth for below in nested), default=0)

    def accepts(self, document: Any) -> bool:
        """Return whether a message's parsed body or attributes are a non-empty object that matches this policy."""
        return isinstance(document, dict) and bool(document) and self.matches([document])

    def matches(self, values: Sequence[Any]) -> bool:
        return any(map(self._matches_object, [value for value in values if isinstance(value, dict)] or [{}]))

    def _matches_object(self, document: Mapping[str, Any]) -> bool:
        if not all(below.matches(_values_at(document, key)) for key, below in self.keys):
            return False
        return not self.branches or any(branch._matches_object(document) for branch in self.branches)


def _values_at(document: Mapping[str, Any], key: str) -> list[Any]:
    """Return the values of `key` in a JSON document, for filter matching. A dotted key such as {"key.a": 1} is treated
    as {"key": {"a": 1}}.
    """
    prefix = key + "."
    dotted = {name[len(prefix) :]: value for name, value in document.items() if name.startswith(prefix)}
    value = document.get(key, [])
    if not dotted:
        return _flatten(value)
    if isinstance(value, dict):
        return [value | {name: [conditions, value.get(name, [])] for name, conditions in dotted.items()}]
    return [*_flatten(value), dotted]


def _flatten(value: Any) -> list[Any]:
    """Flatten nested lists. Any other value becomes a list of one."""
    items = []
    waiting = [value]
    while waiting:
        if isinstance(item := waiting.pop(), list):
            waiting += item
        else:
            items.append(item)
    return items


def attributes_document(attributes: Mapping[str, Mapping[str, str]]) -> dict[str, Any]:
    """Convert validated message attributes to the document that filters match. Binary attributes are omitted."""
    document: dict[str, Any] = {}
    for name, attribute in attributes.items():
        kind = attribute["DataType"]
        text = attribute.get("StringValue", "")
        if kind.startswith("Number"):
            document[name] = float(text)
        elif kind.startswith("String"):
            listed = parse_json_body(text) if kind == "String.Array" else None
            document[name] = text if listed is None else listed
    return document


def parse_json_body(text: str) -> Any:
    """Parse a body as JSON, or return None if it is not JSON."""
    try:
        return json.loads(text)
    except ValueError, RecursionError:
        return None


# -- reading a policy --------------------------------------------------------------------------------------------------


def compile_policy(text: str, *, may_nest: bool) -> Policy | None:
    """Compile a policy, or raise BadPolicy.

    An empty policy accepts everything, and gives None. `may_nest` is true for policies on the body.
    """
    document = parse_json_body(text) if text else {}
    if not isinstance(document, dict):
        raise BadPolicy("the filter policy must be a JSON object")
    if not document:
        return None
    policy = _compile_object(document, 1, DEPTH_MAX, may_nest)
    if policy.leaves > KEYS_MAX:
        raise BadPolicy(f"the filter policy has {policy.leaves} keys, but at most {KEYS_MAX} are allowed")
    return policy


def _compile_object(document: Any, level: int, depth_left: int, may_nest: bool) -> Policy:
    """Compile one JSON object of a filter policy, including the objects nested in it.

    `level` is the depth of its keys in a message, from 1, and `depth_left` limits further nesting.
    """
    if not isinstance(document, dict) or not document:
        raise BadPolicy("each level of the filter policy must be an object with at least one key")
    if not depth_left:
        raise BadPolicy(f"the filter policy is nested more than {DEPTH_MAX} levels deep")
    keys: list[tuple[str, _LeafCondition | Policy]] = []
    branches: tuple[Policy, ...] = ()
    combinations = 1
    leaves = 0
    for key, value in document.items():
        if key == OR and isinstance(value, list):
            if len(value) < 2:
                raise BadPolicy(f"{OR} must list at least two objects")
            branches = tuple(_compile_object(branch, level, depth_left - 1, may_nest) for branch in value)
            combinations *= sum(branch.combinations for branch in branches)
            leaves += max(branch.leaves for branch in branches)
        elif isinstance(value, dict):
            if not may_nest:
                raise BadPolicy("only a policy whose scope is MessageBody may be nested")
            keys.append(_nest_dotted_key(key, below := _compile_object(value, level + 1, depth_left - 1, may_nest)))
            combinations *= below.combinations
            leaves += below.leaves
        else:
            keys.append(_nest_dotted_key(key, _compile_leaf(key, value)))
            combinations *= len(value) * level
            leaves += 1
        if combinations > COMBINATIONS_MAX:
            raise BadPolicy(f"the filter policy is too complex: it has more than {COMBINATIONS_MAX} combinations")
    return Policy(tuple(keys), branches, combinations, leaves)


def _nest_dotted_key(key: str, below: _LeafCondition | Policy) -> tuple[str, _LeafCondition | Policy]:
    """Turn a key with dots into nested policies. Dots beyond `DEPTH_MAX` levels stay part of the last key."""
    height = below.nesting_depth if isinstance(below, Policy) else 0
    first, *rest = key.split(".", max(0, DEPTH_MAX - height))
    for part in reversed(rest):
        below = Policy(((part, below),), (), 1, 1)
    return first, below


def _compile_leaf(key: str, conditions: Any) -> _LeafCondition:
    if not isinstance(conditions, list) or not conditions:
        raise BadPolicy(f"the value of {key[:100]!r} must be a non-empty list of conditions or an object")
    tests = []
    exists = set[bool]()
    for condition in conditions:
        if not isinstance(condition, dict):
            tests.append(_compile_exact_match([condition]))
            continue
        name, given = _parse_operator(condition, (*_OPERATORS, "exists"))
        if name != "exists":
            tests.append(_OPERATORS[name](given))
        elif isinstance(given, bool):
            exists.add(given)
        else:
            raise BadPolicy('"exists" must be true or false')
    return _LeafCondition(tuple(tests), True in exists, False in exists)


def _parse_operator(condition: Mapping[str, Any], names: Sequence[str]) -> tuple[str, Any]:
    if len(condition) != 1 or next(iter(condition)) not in names:
        raise BadPolicy(
            f"a condition must have exactly one of the operators {', '.join(names)}, not {', '.join(condition)[:100]!r}"
        )
    return next(iter(condition.items()))


def _equality_key(value: Any) -> tuple[type, Any]:
    """Return a key that is equal for matching values: 1 matches 1.0, but neither "1" nor true."""
    return (float, _round_number(value)) if _is_number(value) else (type(value), value)


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)


def _round_number(number: float) -> float:
    return round(number, DIGITS)


def _validate_numeric_operand(given: Any) -> float:
    if not _is_number(given) or not -NUMBER_MAX <= given <= NUMBER_MAX:
        raise BadPolicy(f"a numeric operand must be from -{NUMBER_MAX} to {NUMBER_MAX}, not {str(given)[:100]!r}")
    return _round_number(given)


def _validate_text_operand(given: Any) -> str:
    if not isinstance(given, str) or not given:
        raise BadPolicy(f"the operand must be a non-empty string, not {str(given)[:100]!r}")
    return given


# -- conditions --------------------------------------------------------------------------------------------------------


def _compile_exact_match(given: Iterable[Any]) -> Test:
    wanted = set()
    for item in given:
        if isinstance(item, list | dict):
            raise BadPolicy("a value to match must be a string, a number, true, false or null")
        wanted.add(_equality_key(_validate_numeric_operand(item) if _is_number(item) else item))
    return lambda value: _equality_key(value) in wanted


def _compile_text_match(test: Callable[[str, str], bool], given: Any) -> Test:
    text = _validate_text_operand(given)
    return lambda value: isinstance(value, str) and test(value, text)


def _compile_wildcard(given: Any) -> Test:
    """Compile a wildcard pattern. A star matches any text, ``\\*`` is a literal star, and ``\\\\`` a backslash."""
    parts = [""]
    characters = iter(_validate_text_operand(given))
    for character in characters:
        if character == "*":
            parts.append("")
        else:
            parts[-1] += next(characters, "\\") if character == "\\" else character
    if len(parts) > STARS_MAX + 1 or "" in parts[1:-1]:
        raise BadPolicy(f"a wildcard pattern must have at most {STARS_MAX} '*' characters, and no two in a row")
    return lambda value: isinstance(value, str) and _matches_wildcard(value, parts)


def _matches_wildcard(value: str, parts: Sequence[str]) -> bool:
    if len(parts) == 1:
        return value == parts[0]
    place = len(parts[0])
    end = len(value) - len(parts[-1])
    if place > end or not value.startswith(parts[0]) or not value.endswith(parts[-1]):
        return False
    for part in parts[1:-1]:
        if (position := value.find(part, place, end)) < 0:
            return False
        place = position + len(part)
    return True


def _compile_anything_but(given: Any) -> Test:
    if isinstance(given, dict):
        name, inner = _parse_operator(given, ("prefix", "suffix", "wildcard", "equals-ignore-case"))
        tests = [_OPERATORS[name](operand) for operand in (inner if isinstance(inner, list) else [inner])]
    else:
        tests = [_compile_exact_match(given if isinstance(given, list) else [given])] if given != [] else []
    if not 1 <= len(tests) <= PATTERNS_MAX:
        raise BadPolicy(f'"anything-but" must have at least one value, and at most {PATTERNS_MAX} patterns')
    return lambda value: not any(test(value) for test in tests)


def _compile_numeric(given: Any) -> Test:
    signs = given[::2] if isinstance(given, list) and len(given) in (2, 4) else [None]
    is_range = len(signs) == 2 and signs[0] in (">", ">=") and signs[1] in ("<", "<=")
    if not is_range and (len(signs) != 1 or signs[0] not in tuple(_COMPARISONS)):
        raise BadPolicy(
            '"numeric" must be followed by an operator and a number, or a range such as [">", 0, "<=", 100]'
        )
    bounds = [
        (_COMPARISONS[sign], _validate_numeric_operand(bound))
        for sign, bound in zip(given[::2], given[1::2], strict=True)
    ]
    if is_range and bounds[0][1] >= bounds[1][1]:
        raise BadPolicy("the lower bound of a numeric range must be less than its upper bound")
    return lambda value: _is_number(value) and all(compare(_round_number(value), bound) for compare, bound in bounds)


def _compile_cidr(given: Any) -> Test:
    try:
        network = ipaddress.ip_network(_validate_text_operand(given), strict=False)
    except ValueError:
        raise BadPolicy('"cidr" must be followed by a network such as 10.0.0.0/24') from None

    def contains(value: Any) -> bool:
        try:
            return isinstance(value, str) and ipaddress.ip_address(value[:64]) in network
        except ValueError:
            return False

    return contains


_OPERATORS: Mapping[str, Callable[[Any], Test]] = {
    "prefix": partial(_compile_text_match, str.startswith),
    "suffix": partial(_compile_text_match, str.endswith),
    "equals-ignore-case": partial(_compile_text_match, lambda value, text: value.casefold() == text.casefold()),
    "wildcard": _compile_wildcard,
    "anything-but": _compile_anything_but,
    "numeric": _compile_numeric,
    "cidr": _compile_cidr,
}
