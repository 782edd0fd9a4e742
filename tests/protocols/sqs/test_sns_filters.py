"""SNS filter policies: what each operator matches, which policies are rejected, and fuzzing."""

from __future__ import annotations

import json
import re
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftmq.protocols.sqs.sns.filters import BadPolicy, attributes_document, compile_policy

ABSENT = object()


def accepts(policy: Any, document: Any) -> bool:
    found = compile_policy(json.dumps(policy), may_nest=True)
    return found is None or found.accepts(document)


@pytest.mark.parametrize(
    ("condition", "fitting", "others"),
    [
        ("a", ["a", ["b", "a"], [["a"]]], ["A", "ab", ABSENT, None, [], {"a": 1}]),
        (1, [1, 1.0, 1.000001], ["1", True, 1.0001, 10**400]),
        (True, [True], [1, "true"]),
        (None, [None], [ABSENT, "", 0, False]),
        ({"prefix": "ab"}, ["ab", "abc"], ["cab", 1]),
        ({"suffix": ".png"}, ["a.png"], ["a.png.gz"]),
        ({"equals-ignore-case": "Köln"}, ["KÖLN"], ["Koln"]),
        ({"wildcard": "a*b\\*"}, ["ab*", "axxb*"], ["abc", "b*"]),
        ({"anything-but": ["a", 1]}, ["b", "1", ["a", "b"]], ["a", 1.0, ["a", 1], ABSENT]),
        ({"anything-but": {"prefix": "a"}}, ["ba"], ["ab", ABSENT]),
        ({"anything-but": {"suffix": ["a", "b"]}}, ["ac"], ["ca", "cb"]),
        ({"numeric": [">", 0, "<=", 10]}, [0.5, 10, [20, 5]], [0, 11, "5", True, 10**400]),
        ({"numeric": ["=", 3.015e2]}, [301.5], [301]),
        ({"cidr": "10.0.0.0/24"}, ["10.0.0.255"], ["10.0.1.0", "::1", "ten", 167772161]),
        ({"exists": True}, ["", None, 0], [ABSENT, {"a": 1}]),
        ({"exists": False}, [ABSENT], ["", None]),
    ],
)
def test_each_sns_filter_operator_matches_the_expected_values(
    condition: Any, fitting: list[Any], others: list[Any]
) -> None:
    documents = [{"other": 1} | ({} if value is ABSENT else {"key": value}) for value in (*fitting, *others)]
    expected = [True] * len(fitting) + [False] * len(others)
    assert [accepts({"key": [condition]}, document) for document in documents] == expected


def test_filter_policy_requires_all_keys_and_one_or_branch() -> None:
    policy = {"shop": ["a", "b"], "$or": [{"kind": ["sock"]}, {"order": {"price": [{"numeric": [">", 9]}]}}]}
    assert accepts(policy, {"shop": "b", "kind": "sock"})
    assert accepts(policy, {"shop": "a", "order": [{"price": 1}, {"price": 10}]})
    assert not accepts(policy, {"shop": "a", "order": {"price": 1}})
    assert not accepts(policy, {"kind": "sock"})


def test_dotted_filter_key_matches_nested_objects() -> None:
    def spellings(value: Any) -> list[Any]:
        return [{"a.b.c": value}, {"a": {"b.c": value}}, {"a.b": {"c": value}}, {"a": {"b": {"c": value}}}]

    for policy in spellings([1]):
        assert [accepts(policy, document) for document in spellings(1) + spellings(2)] == [True] * 4 + [False] * 4
    assert accepts({"a": {"b": [1], "c": [2]}}, {"a": {"b": 1}, "a.c": 2})
    assert accepts({"a": ["x"], "a.b": [1]}, {"a": "x", "a.b": 1})
    assert not accepts({"a.b": [{"exists": False}]}, {"a": {"b": 1}})
    assert accepts({"a." * 5_000: [1]}, {"a." * 5_000: 1})


def test_only_an_empty_filter_policy_matches_an_empty_or_non_object_body() -> None:
    for document in ({}, None, [{"a": 1}]):
        assert (accepts({}, document), accepts({"b": [{"exists": False}]}, document)) == (True, False)


def test_filter_reads_message_attributes_by_their_data_type() -> None:
    kinds = {"a": ("String", "1"), "b": ("Number.int", "1"), "c": ("String.Array", '["x", 2]'), "d": ("Binary", "")}
    attributes = {name: {"DataType": kind, "StringValue": text} for name, (kind, text) in kinds.items()}
    assert attributes_document(attributes) == {"a": "1", "b": 1, "c": ["x", 2]}


CONDITIONS: list[Any] = [
    ["a"], 10**9 + 1, float("nan"), {}, {"like": "a"}, {"prefix": "a", "suffix": "b"}, {"prefix": 1}, {"exists": None},
    {"numeric": []}, {"numeric": ["<", "1"]}, {"numeric": [[], 1]}, {"numeric": ["<", 9, ">", 1]},
    {"numeric": [">", 2, "<", 1]}, {"anything-but": []}, {"anything-but": {"numeric": ["=", 1]}}, {"cidr": "here"},
    {"wildcard": "a**"}, {"wildcard": "*a*b*c*"},
]  # fmt: skip


@pytest.mark.parametrize(
    "policy",
    [
        [], {"a": "b"}, {"a": []}, {"a": {}}, {"$or": [{"a": [1]}]}, {"$or": [1, 2]}, {key: [1] for key in "abcdef"},
        {"a": list(range(151))}, {"a": {"b": list(range(76))}}, {"$or": [{"a": list(range(76))}] * 2},
        *({"a": [condition]} for condition in CONDITIONS),
    ],
)  # fmt: skip
def test_invalid_filter_policy_is_rejected(policy: Any) -> None:
    with pytest.raises(BadPolicy):
        accepts(policy, {})


def test_sns_filter_policy_is_accepted_at_its_size_limits_and_rejected_for_bad_nesting() -> None:
    assert accepts({"a": list(range(150)), **{key: [1] for key in "bcde"}}, dict.fromkeys("abcde", 1))
    with pytest.raises(BadPolicy, match="MessageBody"):
        compile_policy('{"a": {"b": [1]}}', may_nest=False)
    for depth in (100, 100_000):
        with pytest.raises(BadPolicy):
            compile_policy('{"a":' * depth + "[1]" + "}" * depth, may_nest=True)


@given(st.lists(st.text("ab", min_size=1, max_size=2), max_size=2), st.text("ab", max_size=2), st.text("ab"))
def test_filter_wildcard_matches_like_a_regular_expression(middle: list[str], ends: str, value: str) -> None:
    parts = [ends[:1], *middle, ends[1:]]
    assert accepts({"a": [{"wildcard": "*".join(parts)}]}, {"a": value}) == bool(re.fullmatch(".*".join(parts), value))


WORDS = st.sampled_from(["a", "$or", "numeric", "anything-but", "wildcard", "prefix", "cidr", "exists", ">", "<"])
JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | WORDS,
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(WORDS, inner, max_size=2),
    max_leaves=8,
)


@given(st.dictionaries(WORDS, st.lists(JSON, max_size=2) | JSON, max_size=2), st.dictionaries(WORDS, JSON))
def test_fuzzed_filter_policy_is_rejected_or_evaluates(policy: Any, document: Any) -> None:
    try:
        decided = accepts(policy, document)
    except BadPolicy as error:
        decided = not str(error)
    assert isinstance(decided, bool)
