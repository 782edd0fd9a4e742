"""Looking up queue groups in a node's metadata image."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

from raftmq.core.metadata.events import TopicDeleted
from raftmq.core.metadata.queue_groups import QueueGroupDeleted, QueueGroupSet
from raftmq.node.controller.queue_groups import QueueGroups
from raftmq.settings import QueueSettings
from tests.support.metadata.image import created, image_of


def test_queue_group_lookup_by_topic_does_not_scan_all_groups() -> None:
    """Every partition looks up its groups each second, and every call twice. With thousands of queues, a scan would
    saturate the node."""
    names = [(topic, name) for name in ("mails", "texts") for topic in (1, 2, 3)]
    image = image_of(
        *(created(at, f"t{at}", 2 * at - 1) for at in (1, 2, 3)),
        *(QueueGroupSet(at, topic, name, QueueSettings()) for at, (topic, name) in enumerate(names, 1)),
        QueueGroupSet(1, 1, "mails", QueueSettings(paused=True)),
        QueueGroupDeleted(2),
        TopicDeleted(3),
    )
    assert sorted(image.queue_groups) == [1, 4, 5]
    controller: Any = SimpleNamespace(image=replace(image, queue_groups={}))
    known = QueueGroups(controller)
    assert [[(group.id, group.version) for group in known.for_topic(at)] for at in (1, 2, 3)] == [
        [(1, 2), (4, 1)], [(5, 1)], [],
    ]  # fmt: skip
    assert known.find_group("t2", "texts") is image.queue_groups[5]
    assert (
        known.find_group("t2", "mails")
        is known.find_group("t3", "mails")
        is known.find_group("nowhere", "mails")
        is None
    )
