"""The history in a dead letter's ``x-death`` header counts only if the broker has written it."""

from __future__ import annotations

import pytest

from raftmq.protocols.amqp.queues.x_death import (
    VALID_IN,
    closes_cycle,
    dead_letter_envelope,
    mark_history_untrusted,
    with_death_marker,
    without_death_marker,
)
from raftmq.protocols.amqp.wire.message_envelope import Envelope, encode_exchange_and_key, encode_properties


def expired(envelope: Envelope, queue: str, to: str) -> Envelope:
    return with_death_marker(dead_letter_envelope(envelope, queue, "expired", "", to)[0], to)


def history(envelope: Envelope) -> list[str]:
    return [death["queue"] for death in envelope.headers["x-death"]]


@pytest.fixture
def task() -> Envelope:
    """A message in the queue "tasks" that has expired in two others."""
    return expired(
        expired(Envelope(encode_exchange_and_key("", "upper"), encode_properties({})), "upper", "lower"),
        "lower",
        "tasks",
    )


def test_x_death_grows_with_each_dead_lettering(task: Envelope) -> None:
    again = expired(task, "tasks", "upper")
    assert (history(again), closes_cycle(again, "upper")) == (["tasks", "lower", "upper"], True)


@pytest.mark.parametrize("claim", [None, "tasks"])
def test_client_supplied_x_death_header_is_delivered_unchanged_but_replaced_on_dead_lettering(
    task: Envelope, claim: str | None
) -> None:
    received = without_death_marker(task)
    stored = mark_history_untrusted(received.with_changes(headers={VALID_IN: claim}))
    assert VALID_IN not in received.headers
    assert without_death_marker(stored).written == received.written
    again = expired(stored, "tasks", "upper")
    assert (history(again), closes_cycle(again, "upper")) == (["tasks"], False)
    assert again.headers["x-first-death-queue"] == "tasks"


def test_x_death_history_starts_over_for_a_message_copied_to_another_queue(task: Envelope) -> None:
    assert history(expired(task, "upper", "lower")) == ["upper"]


def test_x_death_written_by_an_earlier_release_is_kept(task: Envelope) -> None:
    assert history(expired(without_death_marker(task), "tasks", "upper")) == ["tasks", "lower", "upper"]
