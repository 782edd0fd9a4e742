"""Tests how AMQP and SQS clients spread over the nodes."""

from __future__ import annotations

from raftmq.testing.chaos.workloads.node_choice import NodeChoice


def test_every_node_has_a_client_again_after_one_was_sent_away() -> None:
    choices = [NodeChoice("abc", position, 3) for position in range(3)]
    choices[0].move_to_next_node()
    assert [choice.address for choice in choices] == ["b", "b", "c"]
    choices[0].rotate_starting_node()
    assert [choice.address for choice in choices] == ["a", "b", "c"]


def test_a_single_client_visits_every_node() -> None:
    choice = NodeChoice("abc", 0, 1)
    for expected in "abca":
        assert choice.address == expected
        choice.rotate_starting_node()
