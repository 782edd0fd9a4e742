"""A node's copy of another node's transient queues and bindings, despite lost, duplicated and reordered gossip."""

from __future__ import annotations

from random import Random

import pytest

from raftmq.common.ids import NodeId
from raftmq.core.metadata.exchanges import Binding, ExchangeKind, ExchangeRecord
from raftmq.protocols.amqp.declarations import Declaration
from raftmq.protocols.amqp.transient.cluster_registry import (
    QueueHome,
    TransientQueueDirectory,
    serialize_binding,
    split_destination,
)

pytestmark = pytest.mark.extended

HERE = NodeId(1)
THERE = NodeId(2)
EVENTS = ExchangeRecord("events", ExchangeKind.TOPIC)
QUEUES = ("a", "b", "c")


def view(directory: TransientQueueDirectory) -> object:
    bound = sorted(split_destination(binding.topic) for binding in directory.matching_bindings(EVENTS, "task.done", {}))
    return bound, [(directory.home(queue), directory.consumers(queue)) for queue in QUEUES]


def change(directory: TransientQueueDirectory, rng: Random) -> None:
    queue = rng.choice(QUEUES)
    match rng.randrange(3):
        case 0:
            directory.set_queue(queue, rng.choice([None, QueueHome(THERE, rng.randrange(1, 99), Declaration(queue))]))
        case 1:
            text = serialize_binding("events", Binding(routing_key=rng.choice(["#", "task.*", "worker.#"])))
            directory.set_binding(queue, text, is_bound=rng.random() < 0.5)
        case 2:
            directory.set_consumer_count(queue, rng.randrange(3), is_exclusive=False)


@pytest.mark.parametrize("seed", range(20))
def test_transient_queue_registry_stays_consistent_under_lost_and_reordered_gossip(seed: int) -> None:
    """Calls are lost, duplicated and reordered."""
    changed: list = []
    rng = Random(seed)
    original = TransientQueueDirectory(THERE, on_own=changed.append)
    copy = TransientQueueDirectory(HERE)
    moments = {0: {}}
    calls = []
    since = None
    newest = 0
    for _ in range(200):
        for _ in range(rng.randrange(3)):
            change(original, rng)
        moments[original.version] = dict(original.own)
        keys = original.own if since is None else changed
        calls.append((since, original.version, [(key, original.own.get(key, "")) for key in keys]))
        since, changed[:] = original.version, []
        call = rng.choice(calls[-3:])
        if not copy.merge_peer_update(THERE, 7, *call):
            since = None
            continue
        newest = max(newest, call[1])
        expected = TransientQueueDirectory(HERE)
        expected.merge_peer_update(THERE, 7, None, newest, moments[newest].items())
        assert view(copy) == view(expected)
    assert newest > 100


@pytest.mark.quick
def test_transient_queue_gossip_rejects_a_delta_from_a_restarted_peer_and_drops_a_dead_peers_queues() -> None:
    notifications: list[str] = []
    original = TransientQueueDirectory(THERE)
    copy = TransientQueueDirectory(HERE, on_others=notifications.append)
    original.set_queue("a", QueueHome(THERE, 5, Declaration("a")))
    original.set_binding("a", serialize_binding("events", Binding(routing_key="#")), is_bound=True)
    copy.merge_peer_update(THERE, 7, None, original.version, original.own.items())
    assert view(copy) != view(TransientQueueDirectory(HERE))
    assert not copy.merge_peer_update(THERE, 8, 0, 1, []), "changes of another process"
    copy.forget(THERE)
    assert (view(copy), notifications, copy.has_bindings("events")) == (
        view(TransientQueueDirectory(HERE)),
        ["a", "a"],
        False,
    )
