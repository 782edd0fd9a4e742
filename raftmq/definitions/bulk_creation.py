"""Creates many resources with few or concurrent requests."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from itertools import batched

from raftmq.common import grpc_status, rpc_methods
from raftmq.definitions.inventory import Call
from raftmq.definitions.resources import Resource
from raftmq.errors import AlreadyExists, Outcome, RaftmqError
from raftmq.v1 import admin_pb2, rules_pb2

CONCURRENT_REQUESTS = 64
"""The controller writes concurrent changes in one batch."""
TOPICS_PER_REQUEST = 200
RULES_PER_REQUEST = 1_000

Errors = list[RaftmqError | None]
"""The error of each resource, or None if it exists now."""


async def create_in_bulk(call: Call, resources: Sequence[Resource]) -> Errors:
    """Create resources in batches of one kind, in the given order.

    This stops after a batch with an error, so the result may be shorter than `resources`.
    """
    errors: Errors = []
    for batch in _split_into_batches(resources):
        if batch[0].kind == "topic":
            batch_errors = await create_topics(call, batch)
        elif batch[0].kind == "acls":
            batch_errors = await _add_rules(call, batch)
        else:
            batch_errors = await asyncio.gather(*(_create(call, resource) for resource in batch))
        errors += batch_errors
        if any(batch_errors):
            break
    return errors


def _split_into_batches(resources: Sequence[Resource]) -> Iterator[list[Resource]]:
    batch: list[Resource] = []
    for resource in resources:
        if batch and not _may_join(batch, resource):
            yield batch
            batch = []
        batch.append(resource)
    if batch:
        yield batch


def _may_join(batch: Sequence[Resource], resource: Resource) -> bool:
    """A policy waits for those with a higher priority, and an exchange waits for its alternate exchange."""
    if resource.kind != batch[0].kind or resource.kind == "policy":
        return False
    if resource.kind in ("topic", "acls"):
        return True
    alternate = "exchange", resource.settings.get("alternate")
    return len(batch) < CONCURRENT_REQUESTS and all(other.identity != alternate for other in batch)


async def create_topics(call: Call, topics: Sequence[Resource], *, validate_only: bool = False) -> Errors:
    """Try to create every topic. One that exists already, or still waits for its leader, counts as created."""
    errors: Errors = []
    for batch in batched(topics, TOPICS_PER_REQUEST, strict=False):
        request = admin_pb2.CreateTopicsRequest(topics=[topic.request() for topic in batch])
        for topic in request.topics:
            topic.validate_only = validate_only
        try:
            response = await call(rpc_methods.CREATE_TOPICS, request)
        except RaftmqError as error:
            return errors + [error] * (len(topics) - len(errors))
        errors += (_topic_error(*pair) for pair in zip(request.topics, response.results, strict=True))
    return errors


def _topic_error(request: admin_pb2.CreateTopicRequest, result: admin_pb2.CreateTopicResult) -> RaftmqError | None:
    if not result.HasField("error"):
        return None
    error = grpc_status.from_message(result.error)
    error.metadata["topic"] = request.name
    return None if isinstance(error, AlreadyExists) or error.outcome is Outcome.APPLIED else error


async def _add_rules(call: Call, acls: Sequence[Resource]) -> Errors:
    rules = [rule for acl in acls for rule in acl.request().rules]
    try:
        for batch in batched(rules, RULES_PER_REQUEST, strict=False):
            await call(rpc_methods.ADD_RULES, rules_pb2.AddRulesRequest(rules=batch))
    except RaftmqError as error:
        return [error] * len(acls)
    return [None] * len(acls)


async def _create(call: Call, resource: Resource) -> RaftmqError | None:
    try:
        await call(resource.method, await asyncio.to_thread(resource.request))
    except AlreadyExists as error:
        # The node that listed the users may have been behind. Other requests fail only for a different resource.
        return None if resource.kind == "user" else error
    except RaftmqError as error:
        return error
    return None
