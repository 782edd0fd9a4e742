"""Acknowledgements and leases of AMQP consumers under a steady flow and under overload, on a simulated cluster."""

from __future__ import annotations

import asyncio
from random import Random

import pytest
from pamqp.commands import Basic, Channel, Queue

from raftmq.common import rpc_methods
from raftmq.common.auth.principals import NODE
from raftmq.core.partition.queues.delivery_state import QueueCounter
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.client_context import ClientContext
from raftmq.node.queues import lease_grace
from raftmq.node.queues.maintenance import COMMIT_NOTICE_MS
from raftmq.node.scheduling.scheduler import RIDE_ALONG_MS, Scheduler
from raftmq.protocols.amqp.declarations import LEASE_MS
from raftmq.protocols.amqp.durable.durable_queues import Topic
from raftmq.protocols.amqp.queues.delayed_acks import ACK_INTERVAL_S
from raftmq.settings import QueueSettings
from raftmq.v1 import queue_pb2
from tests.support.protocols.simulated import front_end_cluster

pytestmark = pytest.mark.extended

MESSAGES = 50
ACK_DELAY_MAX_S = 0.25
"""The manual promises this for a node that is not loaded."""


def leading(cluster, queue="jobs"):
    """Return the replica that leads the queue, and the queue's state."""
    group = cluster.sim.node_cores[0].controller.image.topics[queue].partitions[0].group
    (replica,) = (
        core.replicas.led_replicas[group] for core in cluster.sim.node_cores if group in core.replicas.led_replicas
    )
    (state,) = replica.machine.queues.groups.values()
    return replica, state


@pytest.mark.parametrize("node", [1, 2])
@pytest.mark.parametrize("prefetch", [1, 200])
def test_steady_amqp_traffic_costs_two_raft_entries_per_publish_delivery_and_ack(node, prefetch):
    async def scenario():
        async with cluster.amqp(3) as publisher, cluster.amqp(node) as consumer:
            await publisher.declare("jobs")
            await consumer.consume("jobs", prefetch)
            for number in range(MESSAGES + 5):
                if number == 5:
                    first_index = leading(cluster)[0].node.last_index
                await publisher.publish("jobs", b"%d" % number)
                consumer.send(Basic.Ack((await consumer.delivery()).tag))
                await asyncio.sleep(0.03)
            replica, state = leading(cluster)
            assert replica.node.last_index - first_index <= 2 * MESSAGES + 1
            await asyncio.sleep(ACK_DELAY_MAX_S + 0.03)
            assert state.counters[QueueCounter.ACKED] == MESSAGES + 5

    with front_end_cluster() as cluster:
        cluster.run(scenario())


def acked(cluster, queue="jobs"):
    return leading(cluster, queue)[1].counters[QueueCounter.ACKED]


async def deliver_slowly(amqp, queue="jobs", **arguments):
    """Return the tag of a delivery that is not part of a steady flow, from a new queue."""
    await amqp.declare(queue, **arguments)
    await amqp.consume(queue, 10, consumer_tag=queue)
    await asyncio.sleep(0.2)
    await amqp.publish(queue, b"job")
    return (await amqp.delivery()).tag


async def next_interval(cluster, node):
    """Wait until an interval for acknowledgements has just begun on the clock of `node`."""
    await asyncio.sleep(ACK_INTERVAL_S - cluster.sim.nodes[node].process.loop.time() % ACK_INTERVAL_S + 0.001)


def test_amqp_acks_on_several_low_traffic_queues_are_delayed_briefly_to_share_fsyncs():
    async def scenario():
        queues = [f"jobs-{number}" for number in range(9)]
        async with cluster.amqp(1) as amqp:
            tags = [await deliver_slowly(amqp, queue) for queue in queues]
            await next_interval(cluster, 1)
            syncs = sum(driver.syncs for driver in cluster.sim.storage_drivers)
            for tag in tags:
                amqp.send(Basic.Ack(tag))
                await asyncio.sleep(0.005)
            assert not any(acked(cluster, queue) for queue in queues)
            await asyncio.sleep(ACK_DELAY_MAX_S)
            assert all(acked(cluster, queue) == 1 for queue in queues)
            assert sum(driver.syncs for driver in cluster.sim.storage_drivers) - syncs <= 3 * len(queues) // 2

    with front_end_cluster() as cluster:
        cluster.run(scenario())


def test_amqp_ack_is_committed_within_the_ack_interval_at_any_rate():
    async def check_later(count):
        await asyncio.sleep(ACK_DELAY_MAX_S + 0.03)
        assert acked(cluster) >= count

    async def scenario():
        rng = Random(1)
        async with cluster.amqp(1) as amqp, asyncio.TaskGroup() as checks:
            tag = await deliver_slowly(amqp)
            for count in range(1, 80):
                amqp.send(Basic.Ack(tag))
                checks.create_task(check_later(count))
                await asyncio.sleep(rng.choice([0, 0.03, 0.11, 0.15, 0.3]))
                await amqp.publish("jobs", b"job")
                tag = (await amqp.delivery()).tag

    with front_end_cluster() as cluster:
        cluster.run(scenario())


def test_amqp_ack_skips_batching_on_close_declare_purge_cancel_or_in_a_length_limited_queue():
    async def scenario():
        cases = {
            "close": ({}, Channel.Close(200, "", 0, 0)),
            "count": ({}, Queue.Declare(queue="count", passive=True)),
            "purge": ({}, Queue.Purge(queue="purge")),
            "cancel": ({}, Basic.Cancel("cancel")),
            "limited": ({"x_max_length": 5}, None),
            "single": ({"x_single_active_consumer": True}, None),
        }
        for queue, (arguments, request) in cases.items():
            async with cluster.amqp(1) as amqp:
                tag = await deliver_slowly(amqp, queue, **arguments)
                await next_interval(cluster, 1)
                amqp.send(Basic.Ack(tag))
                async with asyncio.timeout(0.05):
                    if request is not None:
                        await amqp.call(request)
                if request is None or queue == "cancel":  # no reply says that the acknowledgement is durable
                    await asyncio.sleep(0.05)
                assert acked(cluster, queue) == 1, queue

    with front_end_cluster() as cluster:
        cluster.run(scenario())


@pytest.mark.parametrize("retention", ["delete_on_ack", "all_groups"])
def test_leader_delays_commit_index_updates_to_followers_only_for_queues_that_delete_on_ack(retention):
    def have_followers_committed_all():
        leader = leading(cluster)[0]
        committed = {core.replicas.group(leader.id).node.commit_index for core in cluster.sim.node_cores}
        return committed == {leader.node.last_index}

    async def scenario():
        async with cluster.amqp(1) as amqp, cluster.grpc() as client:
            await amqp.declare("jobs")
            await client.queues.set_group("jobs", "amqp", QueueSettings(retention=retention))
            await asyncio.sleep(3)
            await amqp.publish("jobs", b"job")
            await asyncio.sleep(0.8 * COMMIT_NOTICE_MS / 1000)
            assert have_followers_committed_all() == (retention != "delete_on_ack")
            await asyncio.sleep(0.4 * COMMIT_NOTICE_MS / 1000)
            assert have_followers_committed_all()

    with front_end_cluster() as cluster:
        cluster.run(scenario())


def test_amqp_publish_uses_the_produce_rpc_only_until_the_link_to_the_leader_is_open(monkeypatch):
    call = ClientContext.call
    methods = []

    def noted(context, method, *more, **options):
        methods.append(method)
        return call(context, method, *more, **options)

    monkeypatch.setattr(ClientContext, "call", noted)

    async def scenario():
        for node in (1, 2, 3):
            async with cluster.amqp(node) as publisher:
                await publisher.declare("jobs")
                for _ in range(3):
                    await publisher.publish("jobs", b"job")
        assert leading(cluster)[0].machine.last_stable_offset == 9
        assert methods.count(rpc_methods.PRODUCE) == 2

    with front_end_cluster() as cluster:
        cluster.run(scenario())


@pytest.mark.parametrize("is_overloaded", [True, False])
def test_amqp_message_lease_that_is_not_renewed_gets_a_grace_period_only_if_the_node_is_overloaded(
    monkeypatch, is_overloaded
):
    async def never(*_):
        await asyncio.Event().wait()

    monkeypatch.setattr(Topic, "extend", never)
    monkeypatch.setattr(lease_grace, "LATE_MS", 0 if is_overloaded else 10**6)

    async def scenario():
        async with cluster.amqp(2) as amqp:
            await amqp.declare("jobs")
            await amqp.publish("jobs", b"slow")
            message = await amqp.get("jobs", no_ack=False)
            await asyncio.sleep(LEASE_MS / 1000 - 0.5)
            counters = leading(cluster)[1].counters
            assert counters[QueueCounter.LEASE_EXPIRED] == 0
            await asyncio.sleep(20 if is_overloaded else 3)
            assert counters[QueueCounter.LEASE_EXPIRED] == (not is_overloaded)
            if is_overloaded:
                amqp.send(Basic.Ack(message.tag))
                await asyncio.sleep(1)
                assert (await amqp.count("jobs"), counters[QueueCounter.ACKED]) == (0, 1)

    with front_end_cluster() as cluster:
        cluster.run(scenario())


def test_leases_of_a_dead_node_expire_despite_overload(monkeypatch):
    monkeypatch.setattr(lease_grace, "LATE_MS", 0)

    async def scenario():
        async with cluster.amqp(1) as amqp:
            await amqp.declare("jobs")
            await amqp.publish("jobs", b"held")
        replica, state = leading(cluster)
        holder = replica.me.node % 3 + 1
        async with cluster.amqp(holder) as amqp:
            await amqp.get("jobs", no_ack=False)
            cluster.sim.nodes[holder].kill()
            await asyncio.sleep(LEASE_MS / 1000 + 3)
        assert state.counters[QueueCounter.LEASE_EXPIRED] == 1

    with front_end_cluster() as cluster:
        cluster.run(scenario())


def test_lapsed_leases_end_in_bounded_steps(monkeypatch):
    step = 4
    count = 30
    steps = []
    retime = lease_grace.ChangeLeaseDeadline

    def counted(queue, number, secret, offsets, lease_ms):
        steps.append(len(offsets))
        return retime(queue, number, secret, offsets, lease_ms)

    monkeypatch.setattr(lease_grace, "STEP_MESSAGES", step)
    monkeypatch.setattr(lease_grace, "ChangeLeaseDeadline", counted)

    async def scenario():
        async with cluster.amqp(1) as amqp:
            await amqp.declare("jobs")
            await amqp.publish("jobs", *[b"held"] * count)
        replica, state = leading(cluster)
        holder = replica.me.node % 3 + 1
        async with cluster.amqp(holder) as amqp:
            await amqp.consume("jobs", no_ack=False)
            await asyncio.sleep(1)
            cluster.sim.nodes[holder].kill()
            await asyncio.sleep(LEASE_MS / 1000 + 3)
        assert (max(steps), sum(steps), state.counters[QueueCounter.LEASE_EXPIRED]) == (step, count, count)

    with front_end_cluster() as cluster:
        cluster.run(scenario())


def test_only_a_receive_with_the_lease_grace_flag_gets_extra_lease_time():
    async def create():
        async with cluster.amqp(1) as amqp:
            await amqp.declare("jobs")
            await amqp.publish("jobs", b"first", b"second")

    def has_grace(group, **fields):
        """Lease a message through a node that does not lead, and return whether the lease is longer than requested."""
        replica = leading(cluster)[0]
        node = cluster.sim.nodes[replica.me.node % 3 + 1]
        request = queue_pb2.ReceiveRequest(topic="jobs", group=group, partition=0, **fields)
        request.lease.FromMilliseconds(LEASE_MS)

        async def call():
            await node.node_core.dispatcher.call(rpc_methods.RECEIVE, request, CallContext.for_new_call(5_000, NODE))

        cluster.sim.finish(node.process, call())
        leases = (lease for state in replica.machine.queues.groups.values() for _, lease in state.leases)
        (lease,) = (lease for lease in leases if lease.worker == request.worker)
        return lease.deadline > replica.machine.log_tick + LEASE_MS

    with front_end_cluster() as cluster:
        cluster.run(create())
        assert has_grace("amqp", worker="amqp-node-1-new", lease_grace=True)
        assert not has_grace("amqp", worker="amqp-node-1-old")
        assert not has_grace("workers", worker="amqp-node-1-grpc")


@pytest.fixture
def loaded(monkeypatch):
    monkeypatch.setattr(Scheduler, "is_loaded", True)
    monkeypatch.setattr(Scheduler, "was_loaded", True)


async def flow_slowly(amqp, count, queue="jobs", pause_s=0.4):
    """Deliver and acknowledge messages, and return the tag of one more."""
    for _ in range(count):
        await amqp.publish(queue, b"job")
        amqp.send(Basic.Ack((await amqp.delivery()).tag))
        await asyncio.sleep(pause_s)
    await amqp.publish(queue, b"job")
    return (await amqp.delivery()).tag


@pytest.mark.usefixtures("loaded")
@pytest.mark.parametrize("pause_s", [0.11, 0.4, 1.9])
def test_slow_amqp_queue_on_a_busy_node_costs_two_raft_entries_per_message(pause_s):
    async def scenario():
        async with cluster.amqp(1) as amqp:
            amqp.send(Basic.Ack(await deliver_slowly(amqp)))
            amqp.send(Basic.Ack(await flow_slowly(amqp, 3, pause_s=pause_s)))
            first_index = leading(cluster)[0].node.last_index
            await flow_slowly(amqp, 19, pause_s=pause_s)
            trims = 20 * pause_s / 5
            assert leading(cluster)[0].node.last_index - first_index <= 2 * 20 + 2 + trims

    with front_end_cluster() as cluster:
        cluster.run(scenario())


@pytest.mark.usefixtures("loaded")
def test_amqp_ack_deferred_during_a_burst_commits_as_soon_as_the_node_is_idle(monkeypatch):
    async def scenario():
        async with cluster.amqp(1) as amqp:
            amqp.send(Basic.Ack(await deliver_slowly(amqp)))
            await asyncio.sleep(2 * ACK_DELAY_MAX_S)
            assert acked(cluster) == 0
            monkeypatch.setattr(Scheduler, "is_loaded", False)
            await asyncio.sleep(ACK_DELAY_MAX_S + 0.03)
            assert acked(cluster) == 1

    with front_end_cluster() as cluster:
        cluster.run(scenario())


@pytest.mark.usefixtures("loaded")
def test_busy_node_commits_amqp_acks_within_four_seconds_at_any_message_rate():
    async def check_later(count):
        await asyncio.sleep(2 * RIDE_ALONG_MS / 1000 + 0.03)
        assert acked(cluster) >= count

    async def scenario():
        rng = Random(1)
        async with cluster.amqp(1) as amqp, asyncio.TaskGroup() as checks:
            tag = await deliver_slowly(amqp)
            for count in range(1, 50):
                amqp.send(Basic.Ack(tag))
                checks.create_task(check_later(count))
                await asyncio.sleep(rng.choice([0, 0.3, 1.95, 2.05, 4.5]))
                await amqp.publish("jobs", b"job")
                tag = (await amqp.delivery()).tag
        assert leading(cluster)[1].counters[QueueCounter.LEASE_EXPIRED] == 0

    with front_end_cluster() as cluster:
        cluster.run(scenario(), 300)


@pytest.mark.usefixtures("loaded")
@pytest.mark.parametrize("node", [1, 2])
@pytest.mark.parametrize("has_ridden", [False, True])
def test_deferred_amqp_ack_commits_at_once_on_close_passive_declare_cancel_or_nack(node, has_ridden):
    async def scenario():
        requests = {
            "close": lambda _: Channel.Close(200, "", 0, 0),
            "count": lambda _: Queue.Declare(queue="count", passive=True),
            "cancel": lambda _: Basic.Cancel("cancel"),
            "nack": lambda tag: Basic.Nack(tag, requeue=True),
        }
        for queue, request in requests.items():
            async with cluster.amqp(node) as amqp, cluster.grpc() as grpc:
                amqp.send(Basic.Ack(await deliver_slowly(amqp, queue)))
                last = await flow_slowly(amqp, 2, queue)
                await amqp.publish(queue, b"job")
                tag = (await amqp.delivery()).tag
                amqp.send(Basic.Ack(last))
                await asyncio.sleep(0.3)
                assert acked(cluster, queue) == 3, "the last one waits at the leader"
                if has_ridden:  # Another entry takes it along.
                    await grpc.queues.set_group(queue, "amqp", QueueSettings(attempts_max=77))
                    await asyncio.sleep(0.3)
                    assert acked(cluster, queue) == 4
                amqp.send(request(tag))
                await asyncio.sleep(0.05)
                assert acked(cluster, queue) == 4, queue
                if queue == "close":
                    await amqp.expect(Channel.CloseOk)
                    await amqp.open_channel()
                await amqp.count(queue)  # An acknowledgement that counts as late would have closed the connection.

    with front_end_cluster() as cluster:
        cluster.run(scenario())
