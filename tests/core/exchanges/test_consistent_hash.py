"""The consistent-hash exchange chooses one destination per key, whatever the history of its bindings."""

from __future__ import annotations

import json
from collections import Counter

import pytest

from raftmq.core.exchanges import Router
from raftmq.core.metadata.exchanges import Binding, ExchangeKind, ExchangeRecord, check_binding
from raftmq.errors import InvalidArgument
from tests.support.errors import field

pytestmark = pytest.mark.extended

KEYS = [f"order-{number}" for number in range(2_000)]


def router(weights: list[tuple[str, int]], label: str = "") -> Router:
    bindings = tuple(Binding(topic, routing_key=str(weight)) for topic, weight in weights)
    return Router({"ring": ExchangeRecord("ring", ExchangeKind.CONSISTENT_HASH, label=label, bindings=bindings)})


def destinations(*weights: tuple[str, int]) -> list[str]:
    route = router(list(weights)).route
    return [topic for key in KEYS for topic in route("ring", key, more_keys=["copy"]).topics]


def test_consistent_hash_distributes_keys_by_binding_weight() -> None:
    shares = Counter(destinations(("a", 1), ("b", 1), ("c", 2)))
    assert shares.total() == len(KEYS)
    assert shares == pytest.approx({"a": 500, "b": 500, "c": 1_000}, rel=0.1)


def test_consistent_hash_routing_is_stable_across_releases() -> None:
    assert "".join(destinations(("a", 1), ("b", 1), ("c", 2))[:30]) == "bcaaaabcccccbbbbbcababcbacaacb"


def test_consistent_hash_routing_is_unchanged_by_reordered_repeated_or_node_prefixed_bindings() -> None:
    expected = destinations(("a", 3), ("b", 1))
    assert destinations(("b", 1), ("a", 2), ("a", 3)) == expected
    assert [topic[-1] for topic in destinations(("2:a", 3), ("b", 1))] == expected


def test_new_consistent_hash_binding_moves_keys_only_to_itself() -> None:
    pairs = zip(destinations(("a", 1), ("b", 1)), destinations(("a", 1), ("new", 1), ("b", 1)), strict=True)
    assert {pair for pair in pairs if pair[0] != pair[1]} == {("a", "new"), ("b", "new")}


@pytest.mark.parametrize(
    ("arguments", "header"),
    [
        ({"hash-header": "tenant"}, "tenant"),
        ({"hash-property": "message_id"}, "message-id"),
        ({"hash-property": "correlation_id"}, "amqp:correlation_id"),
    ],
)
def test_consistent_hash_can_hash_a_header_or_property(arguments: dict[str, str], header: str) -> None:
    route = router([("a", 1), ("b", 1)], json.dumps({"arguments": arguments})).route
    found = [route("ring", "same", [(header, key.encode())]).topics[0] for key in KEYS[:50]]
    assert found == destinations(("a", 1), ("b", 1))[:50]
    assert len({route("ring", key).topics for key in KEYS[:50]}) == 1


@pytest.mark.parametrize("label", ["text", "[]", '{"arguments": 1}', '{"arguments": {"hash-property": []}}'])
def test_consistent_hash_falls_back_to_the_routing_key_on_invalid_arguments(label: str) -> None:
    route = router([("a", 1), ("b", 1)], label).route
    assert [route("ring", key).topics[0] for key in KEYS[:50]] == destinations(("a", 1), ("b", 1))[:50]


@pytest.mark.parametrize("key", ["", "0", "-1", "1.5", "#", "²", "9" * 5_000])
def test_consistent_hash_binding_key_must_be_a_valid_weight(key: str) -> None:
    with pytest.raises(InvalidArgument, check=field("binding.routing_key")):
        check_binding(router([]).exchanges["ring"], Binding("a", routing_key=key))
