"""Virtual hosts as separate namespaces, on a simulated cluster. Clients of one test use different nodes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import pytest
from pamqp.commands import Basic, Exchange, Queue

from raftmq.common import rpc_methods
from raftmq.errors import AlreadyExists, InvalidArgument, PreconditionFailed
from raftmq.node.controller.controller import Controller
from raftmq.settings import QueueSettings
from raftmq.v1 import admin_pb2
from tests.protocols.amqp.client import Client, rejection
from tests.support.protocols.simulated import FrontEndCluster, front_end_cluster

pytestmark = pytest.mark.extended

LIVE = "live"
TEST = "/test é"
REPLIES = "amq.rabbitmq.reply-to"


@pytest.fixture(scope="module")
def cluster() -> Iterator[FrontEndCluster]:
    async def create() -> None:
        async with cluster.grpc() as client:
            for name in (LIVE, TEST, LIVE, "/"):
                await client.admin.create_virtual_host(name)

    with front_end_cluster() as cluster:
        cluster.run(create())
        yield cluster


@pytest.fixture(autouse=True)
def any_queue_name(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let pamqp send a tilde in a name, as other clients do."""
    monkeypatch.setattr(Queue.Declare, "validate", lambda _: None)


@pytest.mark.parametrize("durable", [True, False])
def test_queues_exchanges_and_dead_letters_stay_in_their_virtual_host(cluster: FrontEndCluster, durable: bool) -> None:
    work, dead, stray, shop, spare = (f"{name}@{durable}" for name in ("work", "dead", "stray", "shop", "spare"))
    vhosts = ("/", LIVE, TEST)

    async def scenario() -> None:
        for vhost in vhosts:
            async with cluster.amqp(1, vhost) as amqp:
                await amqp.declare(work, lasts=durable, x_dead_letter_exchange="amq.direct")
                await amqp.declare(dead, lasts=durable)
                await amqp.declare(stray, lasts=durable)
                await amqp.exchange(shop, arguments={"alternate-exchange": spare})
                await amqp.exchange(spare, "fanout")
                for queue, exchange in ((work, shop), (dead, "amq.direct"), (stray, spare)):
                    await amqp.bind(queue, exchange, "key")
        for vhost in vhosts:
            async with cluster.amqp(2, vhost) as amqp:
                await amqp.publish("key", vhost.encode(), exchange=shop)
                await amqp.publish("unbound", vhost.encode(), exchange=shop)
                await amqp.publish(stray, b"directly")
        for vhost in vhosts:
            async with cluster.amqp(3, vhost) as amqp:
                message = await amqp.get(work, no_ack=False)
                assert (message.body, message.method.exchange) == (vhost.encode(), shop)
                amqp.send(Basic.Reject(message.tag, requeue=False))
                await asyncio.sleep(5)  # virtual time
                letter = await amqp.get(dead)
                assert (letter.body, letter.properties.headers["x-death"][0]["queue"]) == (vhost.encode(), work)
                assert await amqp.drain(stray) == [vhost.encode(), b"directly"]
                assert await amqp.drain(work) == await amqp.drain(dead) == []

    cluster.run(scenario())


def test_reply_to_and_generated_queue_names_do_not_cross_virtual_hosts(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        async with cluster.amqp(1, LIVE) as caller, cluster.amqp(2, LIVE) as server, cluster.amqp(2) as outsider:
            requests = (await server.declare(lasts=False, exclusive=True)).queue
            assert requests.startswith("amq.gen-")
            await caller.consume(REPLIES, no_ack=True)
            await caller.publish(requests, b"question", reply_to=REPLIES)
            reply_to = (await server.get(requests)).properties.reply_to
            for name in (reply_to, f"live~{reply_to}", requests):
                await outsider.publish(name, b"forged")
                assert (await rejection(outsider.count(name))).code == 404
            await server.publish(reply_to, b"answer")
            assert (await caller.delivery()).body == b"answer"
            assert await server.drain(requests) == []

    cluster.run(scenario())


def test_vhost_prefix_addresses_a_queue_over_grpc_but_not_over_amqp(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        async with cluster.amqp(1, LIVE) as live, cluster.amqp(2) as default, cluster.grpc() as client:
            await live.declare("jobs")
            missing = await rejection(default.call(Queue.Declare(queue="live~jobs", passive=True)))
            assert missing.text == "NOT_FOUND - no queue 'live~jobs' in vhost '/'"
            assert (await rejection(live.count("none"))).text == "NOT_FOUND - no queue 'none' in vhost 'live'"
            await default.declare("live~jobs")
            await default.publish("live~jobs", b"stays in /")
            async with client.producer("live~jobs") as producer:
                await producer.send(b"from grpc")
            assert await live.drain("jobs") == [b"from grpc"]

            await client.exchanges.declare("outer", "fanout")
            for crossing in (
                client.exchanges.bind("outer", topic="live~jobs"),
                client.exchanges.declare("live~inner", "fanout", alternate="outer"),
                client.queues.set_group("live~jobs", "workers", QueueSettings(dead_letter_exchange="outer")),
            ):
                with pytest.raises(InvalidArgument, match="same virtual host"):
                    await crossing
            with pytest.raises(AlreadyExists, match="already uses the prefix"):
                await client.admin.create_virtual_host("_x2f_test_x20__xe9_")

    cluster.run(scenario())


def test_moving_dead_letters_back_returns_them_to_the_source_queue_of_the_same_vhost(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        async with cluster.amqp(1, LIVE) as live, cluster.grpc() as client:
            await live.declare("failed jobs")
            await live.declare("tasks", x_dead_letter_exchange="", x_dead_letter_routing_key="failed jobs")
            await live.publish("tasks", b"again")
            live.send(Basic.Reject((await live.get("tasks", no_ack=False)).tag, requeue=False))
            await asyncio.sleep(5)  # virtual time
            await client.queues.move_back("live~failed_x20_jobs", "amqp")
            assert await live.drain("tasks") == [b"again"]

    cluster.run(scenario())


def test_deleting_a_virtual_host_removes_its_contents_and_connections(cluster: FrontEndCluster) -> None:
    async def connect(vhost: str) -> None:
        async with cluster.amqp(3, vhost):
            pass

    async def scenario() -> None:
        async with cluster.grpc() as client:
            await client.admin.create_virtual_host("brief")
            async with cluster.amqp(2, "brief") as amqp:
                await amqp.declare("kept")
                await amqp.declare("loose", lasts=False)
                await amqp.bind("kept", "amq.topic", "#")
                listed = (await client.queues.list_temporary("loose")).queues
                assert [(queue.name, queue.vhost) for queue in listed] == [("loose", "brief")]
                with pytest.raises(PreconditionFailed, match="not empty"):
                    await client.admin.delete_virtual_host("brief")
                await client.admin.delete_virtual_host("brief", force=True)
                assert (await rejection(amqp.delivery())).code == 320
            assert (await rejection(connect("brief"))).code == 530
            await client.admin.create_virtual_host("brief")
            async with cluster.amqp(2, "brief") as amqp:
                assert [(await rejection(amqp.count(name))).code for name in ("kept", "loose")] == [404, 404]
            found = {one.name: (one.topics, one.exchanges) for one in await client.admin.list_virtual_hosts()}
            assert ([*found], found["brief"]) == (["/", TEST, "brief", LIVE], (0, 0))

    cluster.run(scenario())


@asynccontextmanager
async def stalled(cluster: FrontEndCluster, node: int) -> AsyncIterator[None]:
    """Stall a node for long enough that the others stop waiting for it. It then applies their changes all at once."""
    process = cluster.sim.nodes[node].process
    process.pause()
    try:
        await asyncio.sleep(15)  # virtual time
        yield
        await asyncio.sleep(15)
    finally:
        process.resume()
    await asyncio.sleep(15)


@pytest.mark.parametrize("durable", [False, True])
def test_a_recreated_virtual_host_shares_nothing_with_the_old_one(cluster: FrontEndCluster, durable: bool) -> None:
    vhost = f"tenant-{durable}"

    async def scenario() -> None:
        async with AsyncExitStack() as stack:
            client = await stack.enter_async_context(cluster.grpc())
            await client.admin.create_virtual_host(vhost)
            old, beside = [await stack.enter_async_context(cluster.amqp(node, vhost)) for node in (3, 1)]
            await old.declare("results", lasts=False)
            await old.publish("results", b"of the old tenant")
            await beside.declare("orders", lasts=durable)
            await old.count("orders")
            async with stalled(cluster, 3):
                node = cluster.sim.channels()[0]  # the client might ask the stalled one
                deletion = admin_pb2.DeleteVirtualHostRequest(name=vhost, force=True)
                await node.call(rpc_methods.DELETE_VIRTUAL_HOST, deletion, timeout_ms=10_000)
                creation = admin_pb2.CreateVirtualHostRequest(name=vhost)
                await node.call(rpc_methods.CREATE_VIRTUAL_HOST, creation, timeout_ms=10_000)
                new = await stack.enter_async_context(cluster.amqp(1, vhost))
                await new.declare("orders", lasts=durable)
                await new.publish("orders", b"of the new tenant")
                old.begin_publish("orders", b"sent during the stall", "")
            assert (await rejection(old.delivery())).code == 320
            assert (await rejection(new.count("results"))).code == 404
            async with cluster.amqp(3, vhost) as amqp:
                assert await amqp.drain("orders") == [b"of the new tenant"]
            await client.admin.delete_virtual_host(vhost, force=True)

    cluster.run(scenario(), 300)


def test_a_recreated_exchange_has_no_bindings_of_transient_queues(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        async with cluster.amqp(3) as far, cluster.amqp(1) as near:
            await far.declare("listener", lasts=False)
            for name in ("replaced", "unchanged"):
                await far.exchange(name, "fanout")
                await far.bind("listener", name, "")
            async with stalled(cluster, 3):
                await near.call(Exchange.Delete(exchange="replaced"))
                await near.exchange("replaced", "fanout")
            for name in ("replaced", "unchanged"):
                await near.publish("", name.encode(), exchange=name)
            assert await far.drain("listener") == [b"unchanged"]

    cluster.run(scenario(), 300)


@pytest.mark.parametrize("action", ["publish", "get", "purge"])
def test_node_with_stale_metadata_cannot_access_a_recreated_vhost(
    cluster: FrontEndCluster, monkeypatch: pytest.MonkeyPatch, action: str
) -> None:
    vhost, (first, _, late) = f"late-{action}", cluster.sim.node_cores

    async def tenant(stack: AsyncExitStack, body: bytes) -> Client:
        async with cluster.grpc() as client:
            await client.admin.create_virtual_host(vhost)
        amqp = await stack.enter_async_context(cluster.amqp(1, vhost))
        await amqp.declare("orders")
        await amqp.publish("orders", body)
        return amqp

    def leader_of_new_queue(_target: object) -> tuple[int, int]:
        (leader,) = cluster.sim.serving_leaders(first.controller.image.topics[f"{vhost}~orders"].partitions[0].group)
        return next(number for number, node in cluster.sim.nodes.items() if node is leader), 1

    async def scenario() -> None:
        async with AsyncExitStack() as stack:
            client = await stack.enter_async_context(cluster.grpc())
            with suppress(PreconditionFailed):  # it leads already
                await client.cluster.transfer_leader("", 0, 1)
            await tenant(stack, b"of the old tenant")
            old = await stack.enter_async_context(cluster.amqp(3, vhost))
            with monkeypatch.context() as patch:  # node 3 keeps its metadata
                kept = late.controller.image
                current = Controller.image.fget
                patch.setattr(Controller, "image", property(lambda it: kept if it is late.controller else current(it)))
                node = cluster.sim.channels()[0]
                deletion = admin_pb2.DeleteVirtualHostRequest(name=vhost, force=True)
                await node.call(rpc_methods.DELETE_VIRTUAL_HOST, deletion, timeout_ms=10_000)
                new = await tenant(stack, b"of the new tenant")
                patch.setattr(late.dispatcher, "_leader", leader_of_new_queue)  # as if it had led the old one
                if action == "publish":
                    old.begin_publish("orders", b"of the old tenant", "")
                else:
                    old.send(Basic.Get(queue="orders", no_ack=True) if action == "get" else Queue.Purge(queue="orders"))
                await asyncio.sleep(5)  # virtual time
            assert await new.drain("orders") == [b"of the new tenant"]
            await client.admin.delete_virtual_host(vhost, force=True)

    cluster.run(scenario(), 300)


def test_the_default_queue_type_applies_to_new_durable_queues_without_a_type(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        async with cluster.grpc() as client:
            await client.admin.create_virtual_host("typed")
            await client.policies.set("short", "", {"max-length": 1}, vhost="typed", apply_to="quorum_queues")
            await asyncio.sleep(1)  # virtual time
            async with cluster.amqp(3, "typed") as amqp:
                await amqp.declare("earlier")
                await client.admin.alter_virtual_host("typed", default_queue_type="quorum")
                await amqp.declare("classic", x_queue_type="classic")
                await amqp.declare("transient", lasts=False)
                for name in ("earlier", "later", "later"):
                    await amqp.declare(name)
                lengths = {}
                for name in ("earlier", "classic", "transient", "later"):
                    await amqp.publish(name, b"1", b"2")
                    await asyncio.sleep(1)
                    lengths[name] = await amqp.count(name)
                assert lengths == {"earlier": 2, "classic": 2, "transient": 2, "later": 1}

            await client.admin.delete_virtual_host("typed", force=True)
            await client.admin.create_virtual_host("typed")
            assert {one.default_queue_type for one in await client.admin.list_virtual_hosts()} == {""}
            await client.admin.delete_virtual_host("typed")

    cluster.run(scenario())


def test_alternate_exchange_that_was_declared_later_is_listed(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        async with cluster.amqp(1, LIVE) as amqp, cluster.grpc() as client:

            async def alternate() -> str:
                return next(one.alternate for one in await client.exchanges.list() if one.name == "live~main")

            await amqp.exchange("main", arguments={"alternate-exchange": "the:rest"})
            assert await alternate() == ""
            await amqp.exchange("the:rest", "fanout")
            assert await alternate() == "live~the_x3a_rest"

    cluster.run(scenario())


@pytest.mark.parametrize("durable", [True, False])
def test_name_that_is_stored_like_a_declared_one_is_refused(cluster: FrontEndCluster, durable: bool) -> None:
    name, alias = f"n:{durable}", f"n_x3a_{durable}"
    requests = [
        Queue.Declare(queue=alias, durable=durable),
        Queue.Purge(queue=alias),
        Queue.Delete(queue=alias),
        Exchange.Declare(exchange=alias, passive=True),
        Exchange.Delete(exchange=alias),
    ]

    async def scenario() -> None:
        async with cluster.amqp(1, LIVE) as owner:
            await owner.declare(name, lasts=durable)
            await owner.exchange(name)
            for node in (1, 2):
                for request in requests:
                    async with cluster.amqp(node, LIVE) as amqp:
                        assert (await rejection(amqp.call(request))).code == 406, request
            await owner.bind(name, name)

    cluster.run(scenario())
