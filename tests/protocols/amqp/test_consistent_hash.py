"""The consistent-hash exchange, on a simulated cluster."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.protocols.amqp.client import rejection
from tests.support.protocols.simulated import NODES, FrontEndCluster, front_end_cluster

pytestmark = pytest.mark.extended

HASH = "x-consistent-hash"
KEYS = [f"key-{number}" for number in range(20)]


@pytest.fixture(scope="module")
def cluster() -> Iterator[FrontEndCluster]:
    with front_end_cluster() as cluster:
        yield cluster


@pytest.mark.parametrize("source", ["key", "header", "property"])
def test_consistent_hash_picks_the_same_queue_on_all_nodes_and_protocols(cluster: FrontEndCluster, source: str) -> None:
    arguments = {"key": {}, "header": {"hash-header": "tenant"}, "property": {"hash-property": "message_id"}}[source]
    queues = [f"{source}-{name}" for name in ("durable", "transient", "other")]

    async def scenario() -> None:
        async with cluster.amqp(1) as owner, cluster.grpc() as client:
            await owner.exchange(source, HASH, arguments=arguments)
            for queue in queues:
                await owner.declare(queue, lasts=queue.endswith("durable"))
                await owner.bind(queue, source, "1")
            for node in NODES:
                async with cluster.amqp(node) as amqp:
                    for key in KEYS:
                        properties = {"header": {"headers": {"tenant": key}}, "property": {"message_id": key}}
                        more = properties.get(source, {})
                        amqp.begin_publish("same" if more else key, key.encode(), source, **more)
                    await amqp.until_confirmed()
            for key in KEYS:
                headers = [("tenant", key.encode()), ("message-id", key.encode())]
                await client.publish(source, key.encode(), routing_key="same" if arguments else key, headers=headers)
            found = [await owner.drain(queue) for queue in queues]
            assert all(found)
            assert sorted(body for bodies in found for body in set(bodies)) == sorted(map(str.encode, KEYS))
            assert sum(map(len, found)) == 4 * len(KEYS)

    cluster.run(scenario())


def test_consistent_hash_exchange_rejects_invalid_arguments_and_weights(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        async with cluster.amqp(1) as amqp, cluster.grpc() as client:
            for arguments in ({"hash-property": "type"}, {"hash-header": "a", "hash-property": "timestamp"}):
                assert (await rejection(amqp.exchange("strict", HASH, arguments=arguments))).code == 406
            await client.exchanges.declare("strict", "consistent_hash")
            await amqp.exchange("strict", HASH)
            for lasts in (True, False):
                await amqp.declare(f"weighed-{lasts}", lasts=lasts)
                closed = await rejection(amqp.bind(f"weighed-{lasts}", "strict", "#"))
                assert (closed.code, "weight" in closed.text) == (406, True)

    cluster.run(scenario())
