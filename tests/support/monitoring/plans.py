"""Fills a simulated cluster with messages, and previews and applies changes."""

from __future__ import annotations

import re
from datetime import timedelta
from typing import Any

from raftmq.common import rpc_methods
from raftmq.v1 import plans_pb2
from tests.support.client.cluster import Cluster

HOUR = timedelta(hours=1)


def preview(cluster: Cluster, **change: Any) -> plans_pb2.Plan:
    return cluster.call(rpc_methods.MAKE_PLAN, **change).plan


def apply(cluster: Cluster, plan: plans_pb2.Plan) -> str:
    return cluster.call(rpc_methods.APPLY_PLAN, plan_id=plan.plan_id).outcome


def text_of(plan: plans_pb2.Plan) -> str:
    return "\n".join([plan.summary, *plan.details])


def figure(plan: plans_pb2.Plan, pattern: str) -> int:
    """Return the number that a user reads in place of the N in `pattern`, or 0 if the plan has no such line."""
    match = re.search(pattern.replace("N", r"(\d+)"), text_of(plan))
    return int(match[1]) if match else 0


def produce(cluster: Cluster, topic: str, number: int, partition: int = 0, **fields: Any) -> None:
    if number:
        records = [{"value": b"%d" % index, **fields} for index in range(number)]
        cluster.call(rpc_methods.PRODUCE, topic=topic, partition=partition, records=records)


def receive(cluster: Cluster, number: int, partition: int = 0, **queue: str) -> list[bytes]:
    """Lease up to `number` messages for an hour, and return their tokens."""
    if not number:
        return []
    response = cluster.call(rpc_methods.RECEIVE, **queue, partition=partition, max_messages=number, lease=HOUR)
    return [message.token for message in response.messages]
