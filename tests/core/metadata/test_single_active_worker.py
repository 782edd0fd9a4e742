"""A queue with a single active worker has one partition, because each partition's leader chooses its own worker."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftmq.core.metadata.events import ClusterVersionRaised, MirrorSourceSet
from raftmq.core.metadata.queue_groups import QueueGroupSet, SetQueueGroup, set_group
from raftmq.errors import PreconditionFailed
from raftmq.settings import QueueSettings
from tests.support.errors import field
from tests.support.metadata.image import created, image_of

SINGLE = QueueSettings(single_active_worker=True)
ORDERS = created(1, "orders", 1, partitions=3)
SPREAD = image_of(ClusterVersionRaised(17), ORDERS)


def test_single_active_worker_is_refused_on_a_topic_with_several_partitions() -> None:
    for image in (SPREAD, SPREAD.replay(QueueGroupSet(1, 1, "export", QueueSettings()))):
        with pytest.raises(PreconditionFailed, check=field("settings.single_active_worker")):
            set_group(image, SetQueueGroup("orders", "export", SINGLE))


def test_group_of_an_earlier_release_can_still_be_altered_and_mirrored() -> None:
    assert set_group(image_of(ClusterVersionRaised(16), ORDERS), SetQueueGroup("orders", "export", SINGLE))
    earlier = SPREAD.replay(QueueGroupSet(1, 1, "export", SINGLE))
    assert set_group(earlier, SetQueueGroup("orders", "export", replace(SINGLE, paused=True)))
    assert set_group(SPREAD.replay(MirrorSourceSet(1, "source")), SetQueueGroup("orders", "export", SINGLE))
