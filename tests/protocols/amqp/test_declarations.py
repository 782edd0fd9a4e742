"""How AMQP names, arguments and bindings map to raftmq, and the ``x-death`` history of a dead letter."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftmq.core.metadata.exchanges import ExchangeKind
from raftmq.core.metadata.queue_groups import check_settings
from raftmq.core.metadata.validation import check_name
from raftmq.protocols.amqp import declarations
from raftmq.protocols.amqp.declarations import (
    Declaration,
    build_binding,
    parse_queue_declaration,
    parse_stored_declaration,
    to_broker_name,
    to_queue_group_settings,
)
from raftmq.protocols.amqp.queues.x_death import closes_cycle, dead_letter_envelope
from raftmq.protocols.amqp.wire.errors import AmqpError
from raftmq.protocols.amqp.wire.message_envelope import Envelope, encode_exchange_and_key, encode_properties


def durable_declaration(**arguments: object) -> Declaration:
    return parse_queue_declaration(
        "q", True, False, False, {name.replace("_", "-"): one for name, one in arguments.items()}
    )


@settings(max_examples=300, derandomize=True, deadline=None)
@given(st.text(min_size=1, max_size=255) | st.sampled_from([".", "..", "__groups", "__raftmq_x", "@" * 255]))
def test_every_amqp_name_maps_to_a_valid_topic_name(name: str) -> None:
    check_name(to_broker_name(name))
    assert to_broker_name(to_broker_name(name)) == to_broker_name(name)


def test_different_amqp_names_map_to_different_topic_names() -> None:
    assert (to_broker_name("orders.eu-1"), to_broker_name("w1@host")) == ("orders.eu-1", "w1_x40_host")
    assert to_broker_name("@" * 254 + "a") != to_broker_name("@" * 254 + "b")


def test_queue_name_with_two_leading_underscores_is_not_escaped() -> None:
    assert to_broker_name("__schemas") == "__schemas"


@pytest.mark.parametrize(
    "arguments",
    [
        {"x_message_ttl": -1}, {"x_message_ttl": "5"}, {"x_expires": 0}, {"x_max_length": True}, {"x_max_length": -1},
        {"x_queue_type": "ring"}, {"x_overflow": "spill"}, {"x_dead_letter_routing_key": "k"},
        {"x_dead_letter_exchange": ["a"]},
    ],
)  # fmt: skip
def test_invalid_queue_argument_is_rejected_by_name(arguments: dict) -> None:
    with pytest.raises(AmqpError, match=f"invalid arg '{next(iter(arguments)).replace('_', '-')}'"):
        durable_declaration(**arguments)


@pytest.mark.parametrize(
    "arguments",
    [
        {}, {"x_message_ttl": 0}, {"x_message_ttl": 315_360_000_000}, {"x_delivery_limit": 9_999},
        {"x_max_length": 2**63 - 1, "x_max_length_bytes": 2**63 - 1}, {"x_dead_letter_exchange": ""},
        {"x_dead_letter_exchange": "a b", "x_dead_letter_routing_key": "k" * 255, "x_single_active_consumer": True},
    ],
)  # fmt: skip
def test_valid_queue_arguments_give_valid_settings_and_round_trip(arguments: dict) -> None:
    declared = durable_declaration(**arguments)
    check_settings(to_queue_group_settings(declared))
    assert parse_stored_declaration(declared.label) == declared


@pytest.mark.parametrize(
    "label",
    ["", "[]", "7", '{"name": 7}', '{"name": "q", "arguments": {"x-max-priority": "9"}}', "[" * 9_000,
     '{"name": "x", "type": "mine"}', '{"name": "x", "type": "x-delayed-message"}'],
    ids=range(8),
)  # fmt: skip
def test_malformed_stored_amqp_queue_declaration_parses_to_none(label: str) -> None:
    assert parse_stored_declaration(label) is None


def test_queue_redeclaration_must_match_in_all_relevant_arguments() -> None:
    declarations.require_equivalent(
        durable_declaration(x_queue_type="quorum", x_queue_mode="lazy", mine=1), durable_declaration()
    )
    with pytest.raises(AmqpError, match=r"inequivalent arg 'x-message-ttl' .* received '6' but current is '5'"):
        declarations.require_equivalent(durable_declaration(x_message_ttl=5), durable_declaration(x_message_ttl=6))


@pytest.mark.parametrize("most", [0, 1, 5, 9, 10, 255])
def test_amqp_priorities_are_capped_and_keep_their_order(most: int) -> None:
    declared = durable_declaration(x_max_priority=most)
    assert [declared.priority(asked) for asked in range(256)] == [min(asked, most) for asked in range(256)]


def test_unknown_amqp_arguments_are_ignored() -> None:
    unknown = {"x-description": "orders", "x-max-retries": 3}
    assert parse_queue_declaration("q", True, False, False, unknown) == durable_declaration()
    assert declarations.parse_exchange_declaration("x", "topic", True, False, False, unknown).arguments == {}
    assert declarations.consumer_priority(unknown, "q") == 0


def test_fanout_bindings_with_different_routing_keys_stay_distinct() -> None:
    keyed = [build_binding(ExchangeKind.FANOUT, key, {}, topic="q") for key in ("", "a", "b")]
    assert len(set(keyed)) == 3
    assert {binding.routing_key for binding in keyed} == {""}


def test_dead_lettering_updates_x_death_and_removes_the_expiration() -> None:
    letter = Envelope(encode_exchange_and_key("shop", "k"), encode_properties({"expiration": b"50"}))
    for _ in range(2):
        letter, _ = dead_letter_envelope(letter, "work", "rejected", "retry", None)
        letter, _ = dead_letter_envelope(letter, "wait", "expired", "shop", "again")
    deaths = [(one["queue"], one["reason"], one["count"]) for one in letter.headers["x-death"]]
    assert deaths == [("wait", "expired", 2), ("work", "rejected", 2)]
    assert letter.headers["x-death"][1]["original-expiration"] == "50"
    assert (letter.headers["x-first-death-queue"], letter.headers["x-last-death-queue"]) == ("work", "wait")
    assert (letter.exchange, letter.key, letter.ttl_ms) == ("shop", "again", None)
    assert closes_cycle(letter, "wait")
    assert not closes_cycle(letter, "work"), "somebody has rejected it there, and may stop doing so"


def test_rabbitmq_docs_list_every_supported_argument() -> None:
    manual = (Path(__file__).parents[3] / "docs" / "build/rabbitmq.md").read_text(encoding="utf-8")
    known = {*declarations._OF_QUEUES, *declarations._OF_HASH_EXCHANGES, *declarations._OF_CONSUMERS}
    known.update(declarations._OF_STREAMS)
    assert [name for name in sorted(known | declarations.WITHOUT_EFFECT) if f"`{name}`" not in manual] == []
