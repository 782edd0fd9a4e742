from random import Random

import pytest

from raftmq.core.partition.queues.delivery_index import ReadyQueue

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("is_fair", [False, True])
def test_queue_dispatcher_previews_ready_records_in_the_order_it_delivers_them(is_fair: bool) -> None:
    for seed in range(50):
        rng = Random(seed)
        dispatch = ReadyQueue(is_fair)
        for offset in rng.sample(range(10_000), 60):
            dispatch.add(offset, rng.choice((0, 0, 1, 5)), rng.randrange(8))
        dispatch.take(rng.randrange(40))
        assert list(dispatch.peek_upcoming()) == list(dispatch.take(60))
