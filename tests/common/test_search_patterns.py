"""Search patterns agree with Python's ``re``, and reject what would take long to compile."""

from __future__ import annotations

import re
from random import Random

import pytest

from raftmq.common.search_patterns import STEPS_MAX, SearchPattern

pytestmark = pytest.mark.extended

NAMES = ["", "amq.gen-1", "work.mails", "work.mails.dlq", "Work.Bills", "retry.5s", "celery@höst.pidbox", "orders"]
COMMON = [
    "", ".*", "^", r"^work\.", r"^(?!amq\.).*", r"^(?!.*\.dlq$).*", r".*(?<!\.dlq)$", "^((?!dlq).)*$", r"(?i)^WORK\.b",
    r"^work\.(?!mails)", r"^(orders|retry\.\d+s)$", "höst", r"^[^.]+$", r"(?i)^[^w]", r"^(?=.*mail)(?!.*dlq)",
    "^(" + "|".join(f"service-{number}\\.events" for number in range(20)) + ")$",
]  # fmt: skip


@pytest.mark.parametrize("text", COMMON)
def test_common_queue_policy_regexes_match_the_same_names_as_python_re_search(text):
    pattern = SearchPattern(text)
    assert [name for name in NAMES if pattern.search(name)] == [name for name in NAMES if re.search(text, name)]


def expression(rng: Random, depth: int, *, looks: bool = True) -> str:
    kind = rng.randrange(8 if depth else 1)
    if kind < 2:
        return rng.choice(["a", "b", "c", ".", "[ab]", "[^a]", "^", "$", r"\w"])
    left, right = (expression(rng, depth - 1, looks=looks) for _ in range(2))
    if kind < 5:
        return left + right
    if kind == 5:
        return f"({left}|{right})"
    if kind == 6 or not looks:
        return f"({left}){rng.choice(['*', '+', '?', '{2}', '{1,2}'])}"
    if rng.random() < 0.3:
        return f"(?<{rng.choice('=!')}{rng.choice(['a', 'ab', '^a', '[bc].'])}){left}"
    return f"(?{rng.choice('=!')}{expression(rng, depth - 1, looks=False)}){left}"


def test_random_queue_policy_regexes_match_the_same_names_as_python_re_search():
    rng = Random(1)
    for _ in range(600):
        text = expression(rng, 4)
        pattern = SearchPattern(text)
        reference = re.compile(text)
        for name in ("".join(rng.choices("abc-", k=rng.randrange(6))) for _ in range(25)):
            assert pattern.search(name) == bool(reference.search(name)), (text, name)


def test_random_policy_regex_compiles_within_the_size_limit_or_raises_value_error():
    rng = Random(2)
    compiled = 0
    for _ in range(2_000):
        try:
            pattern = SearchPattern("".join(rng.choices("ab()[]{}?!<=^$*+|\\.,1-é:", k=rng.randrange(9))))
        except ValueError:
            continue
        compiled += 1
        assert pattern.steps <= STEPS_MAX
    assert compiled > 100


def test_policy_regex_with_nested_quantifiers_does_not_backtrack_exponentially():
    assert not SearchPattern("^(a+)+(a*)*(a|a)*b").search("a" * 255)


@pytest.mark.parametrize(
    "text, cause",
    [
        ("a.{40}b", "the pattern is too complex"),
        ("((?!a.{20}).)*$x", "the pattern is too complex"),
        ("(?=(?!a))", "must not contain another one"),
        ("(?P<name>a)", r"a group that begins with .* must be"),
        ("[[:digit:]]", "POSIX"),
        (r"(a)\1", r"the escape sequence .* is not supported"),
    ],
)
def test_policy_regex_with_unsupported_syntax_raises_value_error_with_the_cause(text, cause):
    with pytest.raises(ValueError, match=cause):
        SearchPattern(text)
