"""In a random state, the numbers in the preview of a destructive change equal what applying it changes.

Each check reads the numbers from the text that a user sees, and compares them with the state before and after.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from raftmq.common import rpc_methods
from raftmq.errors import PreconditionFailed, UnknownQueueGroup, UnknownTopic
from raftmq.node.monitoring.plans.service import MAKERS
from raftmq.v1 import plans_pb2
from tests.support.client.cluster import Cluster, simulated_cluster
from tests.support.monitoring.plans import HOUR, apply, figure, preview, produce, receive, text_of

pytestmark = pytest.mark.extended

SEEDS = 8
WAIT_S = 100
"""Long enough for a limit of one minute to take effect."""
TOPIC = "orders"
FOLLOWS_TOPIC = "UNSPECIFIED"
"""The queue setting ``retention=log``."""
STATES = ("ready", "leased", "delayed", "parked")


class World:
    """A topic with a queue whose messages are in every state, some bindings, and a consumer group."""

    def __init__(self, cluster: Cluster, rng: Random, *, group: str = "", retention: str = "") -> None:
        self.cluster = cluster
        self.rng = rng
        self.queue = {"topic": TOPIC, "group": group or rng.choice(("packing", "amqp", "sqs"))}
        self.partitions = range(rng.randint(1, 3))
        settings = {"retention": f"QUEUE_RETENTION_{retention or rng.choice((FOLLOWS_TOPIC, 'DELETE_ON_ACK'))}"}
        labels = {"amqp": {"amqp_settings": '{"name":"orders"}'}, "sqs": {"sqs_settings": '{"is_own":true}'}}
        label = labels.get(self.queue["group"], {}) if rng.random() < 0.7 else {}
        groups = [{"name": self.queue["group"], "settings": settings}]
        cluster.call(
            rpc_methods.CREATE_TOPIC, name=TOPIC, partitions=len(self.partitions), queue_groups=groups, **label
        )
        cluster.call(rpc_methods.DECLARE_EXCHANGE, name="amq.direct", kind="EXCHANGE_KIND_DIRECT")
        for key in range(rng.randint(0, 3)):
            cluster.call(rpc_methods.BIND, exchange="amq.direct", binding={"topic": TOPIC, "routing_key": str(key)})
        for partition in self.partitions:
            self._fill(partition)
        cluster.pass_time(rng.choice((0, 60)))  # long enough for records to leave the log, and be held beside it

    def _fill(self, partition: int) -> None:
        cluster, rng = self.cluster, self.rng
        produce(cluster, TOPIC, rng.randint(0, 3), partition, deliver_at_ms=cluster.time_ms + 3_600_000)
        produce(cluster, TOPIC, rng.randint(6, 30), partition)
        for method, fields in (
            (rpc_methods.PARK, {"reason": "TEMPLATE"}),
            (rpc_methods.PARK, {"reason": "ADDRESS"}),
            (rpc_methods.RETRY, {"delay": HOUR}),
            (None, {}),
            (rpc_methods.ACK, {}),
        ):
            if (tokens := receive(cluster, rng.randint(0, 5), partition, **self.queue)) and method:
                cluster.call(method, **self.queue, tokens=tokens, **fields)
        produce(cluster, TOPIC, rng.randint(0, 10), partition)

    def count(self) -> Counter[str]:
        """Count by listing each record, message and binding, not by the totals that previews use."""
        call = self.cluster.call
        counts = Counter(bindings=sum(len(one.bindings) for one in call(rpc_methods.LIST_EXCHANGES).exchanges))
        try:
            counts["records"] = len(call(rpc_methods.SEARCH_RECORDS, topic=TOPIC, limit=1000).records)
            counts["in log"] = sum(len(partition.values()) for partition in self.cluster.topics[TOPIC])
            for state in STATES:
                listed = call(
                    rpc_methods.LIST_MESSAGES, **self.queue, state=f"MESSAGE_STATE_{state.upper()}", limit=1000
                )
                counts[state] = len(listed.messages)
        except UnknownTopic, UnknownQueueGroup:
            pass
        counts["unacknowledged"] = counts["ready"] + counts["leased"] + counts["delayed"]
        return counts

    def change(self, wait_s: int = 0, **change: Any) -> tuple[plans_pb2.Plan, Counter[str]]:
        """Preview and apply a change, and return its plan and by how much each count has fallen."""
        plan = preview(self.cluster, **change)
        fallen = self.count()
        apply(self.cluster, plan)
        self.cluster.pass_time(wait_s)
        fallen.subtract(self.count())
        return plan, fallen


def check_deletion(plan: plans_pb2.Plan, fallen: Counter[str]) -> None:
    # A deletion that keeps the topic loses only the copies of the queue's own messages that are outside the log.
    assert figure(plan, "has N record") == fallen["records" if "topic has" in text_of(plan) else "in log"]
    assert figure(plan, "N unprocessed") == fallen["unacknowledged"]
    assert figure(plan, "N dead letter") == fallen["parked"]
    assert figure(plan, "N binding") == fallen["bindings"]


def delete_topic(cluster: Cluster, rng: Random) -> None:
    check_deletion(*World(cluster, rng).change(delete_topic=TOPIC))


def delete_queue(cluster: Cluster, rng: Random) -> None:
    world = World(cluster, rng, group=rng.choice(("amqp", "sqs")))
    check_deletion(*world.change(delete_queue=world.queue))


def delete_queue_group(cluster: Cluster, rng: Random) -> None:
    world = World(cluster, rng)
    check_deletion(*world.change(delete_queue_group=world.queue))


def delete_exchange(cluster: Cluster, rng: Random) -> None:
    check_deletion(*World(cluster, rng, retention=FOLLOWS_TOPIC).change(delete_exchange={"name": "amq.direct"}))


def purge(cluster: Cluster, rng: Random) -> None:
    world = World(cluster, rng)
    partitions = rng.sample(world.partitions, rng.randrange(len(world.partitions)))
    plan, fallen = world.change(purge={**world.queue, "partitions": partitions})
    assert (figure(plan, "purged: N now"), 0, 0) == (fallen["unacknowledged"], fallen["leased"], fallen["parked"])


def change_dead_letters(cluster: Cluster, rng: Random, kind: str) -> tuple[int, Counter[str]]:
    world = World(cluster, rng)
    selection = {**world.queue, "filter": rng.choice(({}, {"reason": "ADDRESS"})), "max_messages": rng.choice((0, 2))}
    try:
        plan, fallen = world.change(**{kind: selection})
    except PreconditionFailed:  # the node says that none matches
        request = {**world.queue, "filter": selection["filter"], "state": "MESSAGE_STATE_PARKED"}
        return len(cluster.call(rpc_methods.LIST_MESSAGES, **request).messages), Counter()
    return figure(plan, "N dead letter"), fallen


def drop(cluster: Cluster, rng: Random) -> None:
    number, fallen = change_dead_letters(cluster, rng, "drop")
    assert (fallen["parked"], fallen["unacknowledged"]) == (number, 0)


def redrive(cluster: Cluster, rng: Random) -> None:
    number, fallen = change_dead_letters(cluster, rng, "redrive")
    assert (fallen["parked"], fallen["ready"]) == (number, -number)


def reset_offsets(cluster: Cluster, rng: Random) -> None:
    world = World(cluster, rng, retention=FOLLOWS_TOPIC)
    partitions = cluster.topics[TOPIC]
    for partition in rng.sample(partitions, rng.randint(1, len(partitions))):
        offsets = [{"topic": TOPIC, "partition": partition.number, "offset": rng.randint(0, partition.end)}]
        cluster.call(rpc_methods.COMMIT_OFFSETS, group="billing", offsets=offsets)
    cluster.call(rpc_methods.DELETE_GROUP, **world.queue)
    partitions[0].trim(rng.randint(0, 6))

    def unread() -> list[int]:
        committed = {
            one.partition: one.offset for one in cluster.call(rpc_methods.FETCH_OFFSETS, group="billing").offsets
        }
        fetched = ((one.number, one.bounds.log_start_offset, len(one.values())) for one in partitions)
        return [
            sum(offset >= committed.get(number, 0) for offset in range(first, first + size))
            for number, first, size in fetched
        ]

    before = unread()
    to = rng.choice(
        ({"earliest": True}, {"latest": True}, {"offset": rng.randint(0, 30)}, {"shift": rng.randint(-9, 9)})
    )
    plan, _ = world.change(reset_offsets={"group": "billing", "topic": {"topic": TOPIC}, **to})
    falls = [old - new for old, new in zip(before, unread(), strict=True)]
    assert figure(plan, "N records? will be skipped") == sum(fall for fall in falls if fall > 0)
    assert figure(plan, "N records? will be read again") == -sum(fall for fall in falls if fall < 0)


def alter_topic(cluster: Cluster, rng: Random) -> None:
    world = World(cluster, rng, retention=FOLLOWS_TOPIC)
    world.count()  # The queue counts a scheduled message as ready until it has read it.
    plan, fallen = world.change(WAIT_S, alter_topic={"name": TOPIC, "settings": ["retention=1m"]})
    assert figure(plan, "up to N existing") == plan.removed_records == fallen["in log"]
    assert figure(plan, "N unprocessed") == fallen["unacknowledged"]


def check_limit(plan: plans_pb2.Plan, fallen: Counter[str], left: Counter[str]) -> None:
    """A limit's number is an upper bound, since it includes the messages that are in flight or delayed."""
    assert figure(plan, "up to N existing") == plan.removed_records
    assert (
        fallen["unacknowledged"] <= plan.removed_records <= fallen["unacknowledged"] + left["leased"] + left["delayed"]
    )


def alter_queue_group(cluster: Cluster, rng: Random) -> None:
    world = World(cluster, rng)
    limit = rng.choice((["message_ttl=1m"], [f"max_depth_records={rng.randint(1, 9)}", "overflow=drop_oldest"]))
    check_limit(*world.change(WAIT_S, alter_queue_group={**world.queue, "settings": limit}), world.count())


def set_policy(cluster: Cluster, rng: Random) -> None:
    world = World(cluster, rng)
    definition = rng.choice(('{"message-ttl": 60000}', f'{{"max-length": {rng.randint(1, 9)}}}'))
    policy = {"name": "short", "pattern": TOPIC, "definition": definition}
    check_limit(*world.change(WAIT_S, set_policy={"policy": policy}), world.count())


def delete_policy(cluster: Cluster, rng: Random) -> None:
    for name, priority, definition in (("long", 1, '{"max-length": 1000}'), ("short", 0, '{"message-ttl": 60000}')):
        policy = {"name": name, "pattern": TOPIC, "priority": priority, "definition": definition}
        cluster.call(rpc_methods.SET_POLICY, policy=policy)
    world = World(cluster, rng)
    check_limit(*world.change(WAIT_S, delete_policy={"name": "long"}), world.count())


def create_queue_group(cluster: Cluster, rng: Random) -> None:
    world = World(cluster, rng, retention=FOLLOWS_TOPIC)
    cluster.call(rpc_methods.DELETE_GROUP, **world.queue)
    late = {"topic": TOPIC, "group": "late", "settings": ["start=latest", "retention=delete_on_ack"]}
    plan, fallen = world.change(WAIT_S, create_queue_group=late)
    assert figure(plan, "up to N existing") == fallen["records"]


CHECKS: list[Callable[[Cluster, Random], None]] = [
    delete_topic, delete_queue, delete_queue_group, delete_exchange, purge, drop, redrive, reset_offsets, alter_topic,
    alter_queue_group, set_policy, delete_policy, create_queue_group,
]  # fmt: skip
WITHOUT_COUNTED_LOSSES = {
    "create_topic", "close_breaker", "declare_exchange", "bind", "unbind", "move_back", "delete_consumer_group",
    "abort_transaction", "drain_node", "add_node", "move_replica", "transfer_leader", "balance",
    "change_replication_factor", "cancel_operation",
}  # fmt: skip


def test_every_kind_of_plan_is_checked_or_counts_no_loss() -> None:
    assert {check.__name__ for check in CHECKS} == MAKERS.keys() - WITHOUT_COUNTED_LOSSES


@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.parametrize("check", CHECKS)
async def test_preview_counts_what_its_change_does(check: Callable[[Cluster, Random], None], seed: int) -> None:
    async with simulated_cluster(1) as cluster:
        check(cluster, Random(f"{check.__name__} {seed}"))
