"""How the partitions of a share group are spread over its members."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from itertools import product
from types import SimpleNamespace
from typing import Any

from raftmq.protocols.kafka.share.share_assignor import Subscriptions


def assigned(partitions: Mapping[str, int], members: Mapping[str, str]) -> dict[str, list[tuple[str, int]]]:
    """Each topic's name is one letter, and `members` has the letters that each member subscribes to."""
    topics: Any = {
        name: SimpleNamespace(name=name, topic_id=ord(name), partitions=range(count))
        for name, count in partitions.items()
    }
    subscriptions = Subscriptions()
    subscriptions.add("gone", "az")
    for member, names in members.items():
        subscriptions.add(member, names)
    subscriptions.remove("gone", "az")
    return {
        member: [
            (topic.name, number)
            for topic in subscriptions.assignment_of(member, [topics[name] for name in names])
            for number in topic.partitions
        ]
        for member, names in members.items()
    }


def test_share_assignor_spreads_partitions_evenly_with_minimal_sharing() -> None:
    for first, second, count in product(range(1, 5), range(1, 4), range(1, 12)):
        shares = assigned({"a": first, "b": second}, {f"m{number}": "ab" for number in range(count)}).values()
        sizes = [len(set(share)) for share in shares]
        readers = Counter(key for share in shares for key in set(share))
        assert 1 <= min(sizes) >= max(sizes) - 1
        assert list(readers.values()) == [-(-count // (first + second))] * (first + second)


def test_share_assignor_spreads_each_topic_over_its_own_subscribers() -> None:
    shares = assigned({"a": 2, "b": 2}, {"both": "ab", "one": "a"})
    assert sorted(shares["both"] + shares["one"]) == [("a", 0), ("a", 1), ("b", 0), ("b", 1)]
    assert len(shares["one"]) == 1
