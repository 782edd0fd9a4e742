"""Binding matching: each rule, and each exchange kind compared with a naive matcher."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftmq.core.exchanges import matching
from raftmq.core.exchanges.matching import Matcher, split_routing_key
from raftmq.core.metadata.exchanges import Binding, ExchangeKind, ExchangeRecord

pytestmark = pytest.mark.extended

Pairs = Sequence[tuple[str, bytes]]


def naive(kind: ExchangeKind, binding: Binding, key: str, headers: Pairs) -> bool:
    """Apply the matching rules as they are documented."""
    match kind:
        case ExchangeKind.DIRECT:
            return key == binding.routing_key
        case ExchangeKind.FANOUT:
            return True
        case ExchangeKind.TOPIC:
            return naive_pattern(list(split_routing_key(binding.routing_key)), list(split_routing_key(key)))
        case ExchangeKind.HEADERS:
            found = [
                any(name == wanted and (value == b"" or value == given) for wanted, given in headers)
                for name, value in binding.headers
            ]
            return any(found) if binding.any else all(found)


def naive_pattern(pattern: list[str], words: list[str]) -> bool:
    if not pattern:
        return not words
    first = pattern[0]
    rest = pattern[1:]
    if first == "#":
        return any(naive_pattern(rest, words[skipped:]) for skipped in range(len(words) + 1))
    return bool(words) and first in ("*", words[0]) and naive_pattern(rest, words[1:])


def fitting(kind: ExchangeKind, bindings: Sequence[Binding], key: str, headers: Pairs = ()) -> list[str]:
    by_name: dict[str, list[bytes]] = {}
    for name, value in headers:
        by_name.setdefault(name, []).append(value)
    matcher = Matcher(ExchangeRecord("x", kind, bindings=tuple(bindings)))
    return [binding.topic for binding in matcher.matching_bindings(key, by_name)]


@pytest.mark.parametrize(
    ("pattern", "fits", "fits_not"),
    [
        ("orders.*.created", ["orders.eu.created", "orders..created"], ["orders.created", "orders.eu.x.created", ""]),
        ("#", ["", "a", "a.b.c", "*", "#"], []),
        ("orders.#", ["orders", "orders.a", "orders.a.b"], ["order", "", "x.orders"]),
        ("#.created", ["created", "a.created", "a.b.created"], ["created.a", ""]),
        ("a.#.z", ["a.z", "a.b.z", "a.z.z", "a.z.b.z"], ["a", "a.z.b", "z"]),
        ("*", ["a", "*", "#"], ["", "a.b"]),
        ("*.#.*", ["a.b", "a.b.c"], ["a", ""]),
        ("#.#", ["", "a", "a.b"], []),
        ("", [""], ["a", "."]),
        ("a.b", ["a.b"], ["a", "a.b.c", "a.*", "a.#"]),
        ("grün.*", ["grün.\u200b"], ["gru\u0308n.x"]),
    ],
)
def test_topic_exchange_wildcards_match_the_expected_routing_keys(
    pattern: str, fits: list[str], fits_not: list[str]
) -> None:
    bindings = [Binding(topic="t", routing_key=pattern)]
    assert [key for key in fits if not fitting(ExchangeKind.TOPIC, bindings, key)] == []
    assert [key for key in fits_not if fitting(ExchangeKind.TOPIC, bindings, key)] == []


def test_direct_exchange_treats_wildcards_literally() -> None:
    bindings = [Binding(topic="a", routing_key="x.*"), Binding(topic="b", routing_key="x.y"), Binding(topic="c")]
    assert fitting(ExchangeKind.DIRECT, bindings, "x.y") == ["b"]
    assert fitting(ExchangeKind.DIRECT, bindings, "x.*") == ["a"]
    assert fitting(ExchangeKind.DIRECT, bindings, "") == ["c"]


def test_headers_exchange_matches_on_all_any_and_presence() -> None:
    pair = (("format", b"pdf"), ("urgent", b""))
    bindings = [
        Binding(topic="all", headers=pair),
        Binding(topic="any", headers=pair, any=True),
        Binding(topic="always"),
    ]
    assert fitting(ExchangeKind.HEADERS, bindings, "", [("format", b"pdf"), ("urgent", b"no")]) == [
        "all", "any", "always",
    ]  # fmt: skip
    assert fitting(ExchangeKind.HEADERS, bindings, "", [("format", b"zip"), ("format", b"pdf")]) == ["any", "always"]
    assert fitting(ExchangeKind.HEADERS, bindings, "", [("format", b"zip")]) == ["always"]
    assert fitting(ExchangeKind.HEADERS, bindings, "", [("urgent", b"")]) == ["any", "always"]


def test_matching_bindings_are_returned_in_insertion_order() -> None:
    patterns = ["#", "a.*", "a.b", "*.b", "a.#", "x"]
    bindings = [Binding(topic=f"t{number}", routing_key=pattern) for number, pattern in enumerate(patterns)]
    assert fitting(ExchangeKind.TOPIC, bindings, "a.b") == ["t0", "t1", "t2", "t3", "t4"]


def test_topic_pattern_matching_does_not_take_exponential_time() -> None:
    """Backtracking would take 2^40 steps and more."""
    bindings = [Binding(topic="t", routing_key=".".join(["#", "a"] * 16 + ["b"]))]
    assert fitting(ExchangeKind.TOPIC, bindings, ".".join(["a"] * 127)) == []


kinds = st.sampled_from([kind for kind in ExchangeKind if kind is not ExchangeKind.CONSISTENT_HASH])
words = st.sampled_from(["a", "b", "", "*", "#"])
keys = st.lists(words, max_size=6).map(".".join)
headers = st.lists(st.tuples(st.sampled_from("pqr"), st.sampled_from([b"", b"1", b"2"])), max_size=3)
bindings_of = st.builds(
    Binding,
    topic=st.integers(0, 10**6).map(str),
    routing_key=keys,
    headers=headers.map(dict).map(lambda found: tuple(sorted(found.items()))),
    any=st.booleans(),
)


@given(kinds, st.lists(bindings_of, max_size=8, unique_by=lambda b: b.topic), keys, headers)
def test_every_exchange_kind_agrees_with_a_naive_matcher(
    kind: ExchangeKind, bindings: list[Binding], key: str, given_headers: Pairs
) -> None:
    expected = [binding.topic for binding in bindings if naive(kind, binding, key, given_headers)]
    assert fitting(kind, bindings, key, given_headers) == expected


def test_headers_exchange_checks_only_bindings_that_name_a_present_header(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    shared = ("kind", b"order")
    bindings = [Binding(topic=f"t{number}", headers=(shared, ("shop", b"%d" % number))) for number in range(5_000)]
    tested = []
    has = matching._matches_headers
    monkeypatch.setattr(
        matching, "_matches_headers", lambda given, binding: tested.append(binding) or has(given, binding)
    )
    assert fitting(ExchangeKind.HEADERS, bindings, "", [shared, ("shop", b"77")]) == ["t77"]
    assert len(tested) <= 2
