"""The virtual host, exchanges, bindings and policy of the failover experiment, and the checks that they work.

shop~orders ── order.paid, order.sent ──> shop~billing     a policy limits its length
     └── alternate ──> shop~unrouted ───> shop~lost
"""

from __future__ import annotations

from raftmq.client import Client
from raftmq.errors import QueueFull, RaftmqError
from raftmq.settings import QueueSettings

VIRTUAL_HOST = "shop"
ORDERS, UNROUTED, BILLING, LOST = (f"{VIRTUAL_HOST}~{name}" for name in ("orders", "unrouted", "billing", "lost"))
QUEUE_GROUP = "work"
MAX_LENGTH = 5
ROUTES = {"order.paid": BILLING, "refund": LOST, "order.sent": BILLING}
"""The queue that each routing key must reach."""


async def declare(client: Client) -> None:
    """Create the definitions that exist before the mirror starts."""
    await client.admin.create_virtual_host(VIRTUAL_HOST)
    for topic in (BILLING, LOST):
        await client.admin.create_topic(topic, partitions=1, queue_groups={QUEUE_GROUP: QueueSettings()})
    await client.exchanges.declare(UNROUTED, "fanout")
    await client.exchanges.bind(UNROUTED, topic=LOST)
    await client.exchanges.declare(ORDERS, "topic", alternate=UNROUTED)
    await client.exchanges.bind(ORDERS, topic=BILLING, routing_key="*.paid")


async def extend(client: Client) -> None:
    """Add a binding and the policy, which a mirror must notice after it has copied the rest."""
    await client.exchanges.bind(ORDERS, topic=BILLING, routing_key="*.sent")
    definition = {"max-length": MAX_LENGTH, "overflow": "reject-publish"}
    await client.policies.set("limit", "^billing$", definition, vhost=VIRTUAL_HOST)


async def problems(client: Client) -> list[str]:
    """Use the definitions as an application would, and return a sentence for each that does not work."""
    if VIRTUAL_HOST not in {vhost.name for vhost in await client.admin.list_virtual_hosts()}:
        return [f"the virtual host {VIRTUAL_HOST} is missing"]
    try:
        problems = [
            f"a message with the routing key {key} did not reach {topic}"
            for key, topic in ROUTES.items()
            if not await _is_delivered(client, key, topic)
        ]
        if not await _is_max_length_enforced(client):
            problems.append(f"the policy does not limit the length of {BILLING}")
    except RaftmqError as error:
        return [f"the virtual host {VIRTUAL_HOST} cannot be used: {error}"]
    return problems


async def _is_delivered(client: Client, key: str, topic: str) -> bool:
    published = await client.publish(ORDERS, key.encode(), routing_key=key, mandatory=False)
    if [receipt.topic for receipt in published.topics] != [topic]:
        return False
    messages = await client.queues.receive(topic, QUEUE_GROUP, 1, wait_ms=20_000)
    return [message.value for message in messages] == [key.encode()]


async def _is_max_length_enforced(client: Client) -> bool:
    for _ in range(10 * MAX_LENGTH):
        published = await client.publish(ORDERS, b"more", routing_key="order.paid", mandatory=False, raise_errors=False)
        if any(isinstance(failure.error, QueueFull) for failure in published.failed):
            return True
    return False
