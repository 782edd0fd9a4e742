"""Message priorities in quorum queues, on a simulated cluster."""

from __future__ import annotations

import pytest

from tests.support.protocols.simulated import front_end_cluster

pytestmark = pytest.mark.extended


def test_high_priorities_overtake_in_a_quorum_queue_without_starving_the_others() -> None:
    async def scenario() -> None:
        async with cluster.amqp(1) as amqp:
            await amqp.declare("jobs", x_queue_type="quorum")
            for priority in (0, 4, 1, 5, 200, 9, 6):
                await amqp.publish("jobs", b"%d" % priority, priority=priority)
            assert [int(body) for body in await amqp.drain("jobs")] == [5, 200, 0, 9, 6, 4, 1]

    with front_end_cluster() as cluster:
        cluster.run(scenario())
