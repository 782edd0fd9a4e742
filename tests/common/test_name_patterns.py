"""Topic name patterns, compared with Python's ``re``."""

from __future__ import annotations

import re
import time
from random import Random

import pytest

from raftmq.common.name_patterns import TopicPattern


def pattern_of(rng: Random, depth: int = 3) -> str:
    if depth == 0 or rng.random() < 0.3:
        return rng.choice(["a", "b", ".", r"\.", "[ab]", "[^a]", "[a-c-]", r"\d", r"[\w.]", "", "^", "$"])
    inner = pattern_of(rng, depth - 1)
    match rng.randrange(4):
        case 0:
            return inner + pattern_of(rng, depth - 1)
        case 1:
            return f"({inner}|{pattern_of(rng, depth - 1)})"
        case 2:
            return f"(?:{inner}){rng.choice(['*', '+', '?', '{2}', '{1,}', '{0,2}', '*?'])}"
        case _:
            return f".*{inner}.*"


@pytest.mark.parametrize("seed", range(10))
def test_random_topic_name_regexes_match_the_same_names_as_python_re_fullmatch(seed: int) -> None:
    rng = Random(seed)
    for _ in range(60):
        text = pattern_of(rng)
        pattern = TopicPattern(text)
        for _ in range(20):
            name = "".join(rng.choices("abc1.-", k=rng.randrange(6)))
            assert pattern.matches(name) == bool(re.fullmatch(text, name)), (text, name)


def test_topic_pattern_does_not_backtrack_exponentially() -> None:
    began = time.process_time()
    assert not TopicPattern("(a+)+(a*)*(a|a)*b").matches("a" * 249)
    assert time.process_time() - began < 1


@pytest.mark.parametrize(
    "text",
    [
        "(",
        "a)",
        "[a",
        "*a",
        "a{2",
        "a{3,1}",
        "(?i)a",
        r"\b",
        "a\\",
        "(a{200}){200}",
        "[b-a]",
        "a" * 5_000,
        "(" * 2_000 + ")" * 2_000,
        "(((){200}){200}){200}",
    ],
)
def test_invalid_or_oversized_topic_pattern_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"\w"):
        TopicPattern(text)
