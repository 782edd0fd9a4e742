"""Redaction of back-pressure errors: a producer learns which consumer group or work queue (queue group) blocks it only
if its ACLs let it see that group.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from raftmq.common import grpc_status
from raftmq.common.auth.acl_rules import Resource
from raftmq.common.auth.permissions import Sees
from raftmq.errors import QueueFull
from raftmq.node.broker.dispatch.method_table import Respond
from raftmq.node.partition.leader.queue_full import redact_group_name
from raftmq.v1 import exchanges_pb2


def redact_error(error: QueueFull, sees: Sees) -> QueueFull:
    """Return `error` without the names of consumer groups and queues that the caller may not see."""
    return redact_group_name(error, partial(sees, Resource.GROUP))


def with_redaction(settle: Respond, sees: Sees) -> Respond:
    """Wrap the response callback `settle` so that its errors omit the names of consumer groups and queues that the
    caller may not see.
    """

    def outcome(made: Callable[[], Any]) -> Any:
        try:
            return made()
        except QueueFull as error:
            raise redact_error(error, sees) from None

    return lambda made: settle(partial(outcome, made))


def redact_results(response: exchanges_pb2.PublishResponse, sees: Sees) -> None:
    """Remove the names of consumer groups and queues that the publisher may not see from the queue-full errors in a
    Publish response. The appends ran with the cluster's own permissions, so their errors were not redacted.
    """
    for result in response.results:
        parts: tuple[Any, ...] = (result, *result.partitions)
        for part in parts:
            if part.HasField("error"):
                error = grpc_status.from_message(part.error)
                if isinstance(error, QueueFull):
                    part.error.CopyFrom(grpc_status.to_message(redact_error(error, sees)))
