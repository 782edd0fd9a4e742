"""The appends of one connection keep their order when they meet a leader that has only just been elected."""

import asyncio

import pytest

from raftmq.node.partition.leader.append import Acks
from raftmq.node.scheduling.scheduler import Flow
from tests.node.controller.nodes import formed
from tests.support.replica.host import GROUP, Partition, append, batch


@pytest.fixture
def partition():
    with formed(Partition()) as cluster:
        cluster.create_topic("orders")
        yield cluster


@pytest.mark.parametrize("is_busy", [False, True])
def test_append_does_not_overtake_those_that_waited_for_the_new_leaders_first_entry(partition, is_busy):
    old = partition.lead
    new = partition.others(old)[0]
    host = partition.host(new)
    sent = []
    replicas = partition.node_core(new).replicas
    flow = Flow(host.scheduler, "ann", "connection")

    def send():
        sent.append(asyncio.create_task(flow.task(append(host, GROUP, batch(b"v"), Acks.ALL, 2, 5_000))))

    def keep_sending(*_):
        if is_busy:
            host.scheduler.become_busy()
        send()
        if len(sent) < 10:
            asyncio.get_running_loop().call_soon(keep_sending)

    async def scenario():
        while not replicas.leads(GROUP):  # noqa: ASYNC110
            await asyncio.sleep(0.0001)
        replica = replicas.group(GROUP)
        assert not replica.can_serve()
        replicas.barriers.when_serving(replica, keep_sending)
        send()
        send()
        await sent[0]
        return [ack.base_offset for ack in await asyncio.gather(*sent)]

    async def transfer():
        partition.node_core(old).replicas.transfer(GROUP, new)

    partition.run(1_000_000)
    partition.do(old, transfer())
    assert partition.do(new, scenario()) == [*range(10)]
    assert not host._early_appends
