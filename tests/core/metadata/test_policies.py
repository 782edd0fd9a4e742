"""Which policy applies to a queue, and how it combines with the queue's own arguments."""

from __future__ import annotations

import json
from dataclasses import replace
from itertools import product
from typing import Any

import pytest

from raftmq.common.auth.principals import ANONYMOUS
from raftmq.common.virtual_hosts import DEFAULT_VHOST
from raftmq.core.metadata import policies
from raftmq.core.metadata.events import MirrorSourceSet, TopicAltered
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.policies import PolicySet, matching_policies, set_policy
from raftmq.core.metadata.policy_definitions import effective_arguments, effective_settings
from raftmq.core.metadata.policy_reconciliation import policy_events_for_change, policy_update_events
from raftmq.core.metadata.queue_groups import QueueGroupSet, check_settings
from raftmq.errors import InvalidArgument, PreconditionFailed
from raftmq.node.broker.queues.groups import settings_to_proto
from raftmq.node.broker.security import destructive_requests
from raftmq.protocols.amqp.declarations import Declaration, to_queue_group_settings
from raftmq.settings import QueueSettings, TopicSettings
from raftmq.v1 import admin_pb2, queue_pb2
from tests.support.metadata.decisions import replayed
from tests.support.metadata.image import created, image_of

QUORUM = {"x-queue-type": "quorum"}


def policy(name: str, pattern: str, definition: dict[str, Any], **more: Any) -> PolicySet:
    return PolicySet("/", name, pattern, json.dumps(definition), **more)


def test_highest_priority_policy_wins_and_merges_with_the_operator_policy() -> None:
    image = image_of(
        policy("low", "", {"max-length": 9, "message-ttl": 5}),
        policy("exempt", "^audit", {}, priority=9),
        policy("poison", "^work", {"delivery-limit": 3}, priority=2),
        policy("mirrored", "^work", {"ha-mode": "all"}, priority=3, apply_to="exchanges"),
        policy("cap", "work", {"max-length": 4, "message-ttl": 7}, is_operator=True),
    )
    found = {
        (name, kind): (applied.name, json.loads(applied.definition))
        for name, kind in (("work", "classic"), ("work", "quorum"), ("work", "exchange"), ("audit", "classic"))
        if (applied := matching_policies(image, "", name, kind))
    }
    assert found == {
        ("work", "classic"): ("low", {"max-length": 4, "message-ttl": 5}),
        ("work", "quorum"): ("poison", {"delivery-limit": 3, "max-length": 4, "message-ttl": 7}),
        ("work", "exchange"): ("mirrored", {"ha-mode": "all"}),
        ("audit", "classic"): ("exempt", {}),
    }
    assert matching_policies(image, "live~", "work", "classic") is None


@pytest.mark.parametrize(
    "own, given, expected",
    [
        ({"x-max-length": 5}, {"max-length": 9}, 5),
        ({"x-message-ttl": 9}, {"message-ttl": 5}, 5),
        ({"x-delivery-limit": -1}, {"delivery-limit": 5}, 5),
        ({"x-dead-letter-exchange": "own"}, {"dead-letter-exchange": "given"}, "own"),
        ({"x-overflow": "drop-head"}, {"overflow": "reject-publish"}, "drop-head"),
        ({"x-overflow": "drop-head", **QUORUM}, {"overflow": "reject-publish"}, "reject-publish"),
    ],
)
def test_policy_and_queue_argument_precedence_matches_rabbitmq(
    own: dict[str, Any], given: dict[str, Any], expected: object
) -> None:
    assert effective_arguments(own, given)[f"x-{next(iter(given))}"] == expected


def test_policy_gives_the_same_settings_as_the_merged_queue_arguments() -> None:
    def definitions(*choices: list[dict[str, Any]]) -> list[dict[str, Any]]:
        return [{key: value for part in parts for key, value in part.items()} for parts in product(*choices)]

    lengths = definitions(
        [{}, {"max-length": 5}, {"max-length": 9}, {"max-length-bytes": 7}],
        [{}, {"overflow": "drop-head"}, {"overflow": "reject-publish"}],
    )
    others = definitions(
        [{}, {"message-ttl": 0}, {"message-ttl": 5_000}],
        [{}, {"delivery-limit": -1}, {"delivery-limit": 50}],
        [{}, {"dead-letter-exchange": "a"}, {"dead-letter-exchange": "", "dead-letter-routing-key": "b"}],
    )
    for own, given, kind in (*product(lengths, lengths, ({}, QUORUM)), *product(others, others, [QUORUM])):
        arguments = {f"x-{key}": value for key, value in own.items()} | kind
        settings = effective_settings(
            "q", to_queue_group_settings(Declaration("q", arguments=arguments), DEFAULT_VHOST), given, arguments
        )
        merged = Declaration("q", arguments=effective_arguments(arguments, given))
        check_settings(settings)
        expected = to_queue_group_settings(merged, DEFAULT_VHOST)
        assert replace(settings, at_end=expected.at_end) == expected, (own, given, kind)
        assert settings.at_end in ("park", expected.at_end)


@pytest.mark.parametrize(
    "own, given", [({}, {"overflow": "reject-publish"}), ({"x-overflow": "reject-publish-dlx"}, {})]
)
def test_max_length_0_policy_with_reject_publish_blocks_publishers_and_sets_no_message_ttl(
    own: dict[str, Any], given: dict[str, Any]
) -> None:
    before = to_queue_group_settings(Declaration("q", arguments=own))
    settings = effective_settings("q", before, {"max-length": 0, **given}, own)
    assert (settings.message_ttl_ms, settings.depth.holds_back) == (0, True)


def test_queue_keeps_its_own_dead_letter_topic_under_a_policy_with_a_dead_letter_exchange() -> None:
    given = {"message-ttl": 5, "max-length": 5, "dead-letter-exchange": "dlx"}
    settings = effective_settings("q", QueueSettings(dead_letter_topic="own"), given, None)
    assert (settings.at_expiry, settings.at_overflow) == ("park", "park")
    assert (settings.dead_letter_topic, settings.dead_letter_exchange) == ("own", "")


def test_policy_dead_letter_exchange_amq_default_becomes_the_empty_exchange_name() -> None:
    given = {"dead-letter-exchange": "amq.default", "dead-letter-routing-key": "dead"}
    assert effective_arguments({}, given)["x-dead-letter-exchange"] == ""


def test_idle_queue_expiry_policy_is_ignored_if_the_queue_retains_messages_for_all_consumer_groups() -> None:
    image = queue_under(policy("idle", "", {"expires": 5}))
    assert image.topics["q"].unused_ms == 5
    image = image.replay(QueueGroupSet(1, 1, "amqp", QueueSettings(retention="all_groups")))
    assert replayed(image, policy_update_events(image, ["q"])).topics["q"].unused_ms == 0


def test_queue_policy_applies_to_a_mirror_topic_only_after_the_mirror_is_promoted() -> None:
    image = queue_under(policy("short", "", {"message-ttl": 5})).replay(MirrorSourceSet(1, "source"))
    image = replayed(image, policy_update_events(image, ["q"]))
    assert image.topics["q"].policy is None
    promotion = MirrorSourceSet(1, "")
    promoted = image.replay(promotion)
    assert replayed(promoted, policy_events_for_change(image, promoted, [promotion])).topics["q"].policy.name == "short"


def queue_under(*given: PolicySet, label: str = Declaration("q").label) -> MetadataImage:
    image = image_of(
        *given,
        created(1, "q", 1),
        TopicAltered(1, TopicSettings(amqp_settings=label)),
        QueueGroupSet(1, 1, "amqp", QueueSettings(retention="delete_on_ack")),
    )
    return replayed(image, policy_update_events(image, ["q"]))


def test_queue_policy_is_not_applied_if_it_matches_only_the_stored_amqp_name_and_not_the_topic_name() -> None:
    image = queue_under(policy("other", "^other$", {"message-ttl": 1}), label=Declaration("other").label)
    assert image.topics["q"].policy is None


def test_request_that_pins_a_policys_ttl_or_exposes_a_queue_to_expiry_is_classified_as_destructive() -> None:
    image = queue_under(
        policy("ttl", "", {"message-ttl": 5}), policy("quorum", "", {"expires": 1}, apply_to="quorum_queues")
    )
    as_own = queue_pb2.SetGroupRequest(
        topic="q", group="amqp", settings=settings_to_proto(image.queue_groups[1].settings)
    )
    assert not destructive_requests.keeps_messages(as_own, ANONYMOUS, image)
    relabel = admin_pb2.AlterTopicRequest(name="q", amqp_settings=Declaration("q", arguments=QUORUM).label)
    assert not destructive_requests.keeps_retention(relabel, ANONYMOUS, image)


@pytest.mark.parametrize(
    "definition, cause",
    [
        ({"dead-letter-exchange": ""}, "dead-letters to the default exchange must have"),
        (
            {"dead-letter-exchange": "amq.default", "dead-letter-routing-key": ""},
            "dead-letters to the default exchange must have",
        ),
        ({"dead-letter-exchange": "__private"}, "is reserved for raftmq's internal use"),
        ({"max-length": True}, "must be an integer between"),
        ({"overflow": []}, "must be one of"),
        ({"federation-upstream-set": "all"}, "a key must be one of"),
    ],
)
def test_invalid_policy_definitions_are_rejected(definition: dict[str, Any], cause) -> None:
    with pytest.raises(InvalidArgument, match=cause):
        set_policy(MetadataImage(), policy("p", "", definition))


@pytest.mark.parametrize("limit, value", [("VHOST_POLICIES_MAX", 1), ("STEPS_TOTAL_MAX", 400)])
def test_at_the_queue_policy_limit_a_new_policy_is_rejected_but_replacing_one_is_allowed(
    monkeypatch: pytest.MonkeyPatch, limit: str, value: int
) -> None:
    monkeypatch.setattr(policies, limit, value)
    image = image_of(policy("one", r"^work\.", {}))
    assert set_policy(image, policy("one", r"^jobs\.", {}))
    with pytest.raises(PreconditionFailed):
        set_policy(image, policy("two", r"^jobs\.", {}))


@pytest.mark.parametrize(("own_ms", "expected_ms"), [(QueueSettings().alert_after_ms, 900_000), (0, 0), (5_000, 5_000)])
def test_policy_sets_a_queues_alert_threshold_only_if_the_queue_has_not_set_its_own(
    own_ms: int, expected_ms: int
) -> None:
    settings = effective_settings("work", QueueSettings(alert_after_ms=own_ms), {"alert-after": 900_000}, None)
    assert settings.alert_after_ms == expected_ms
