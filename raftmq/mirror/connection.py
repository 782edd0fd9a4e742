"""The gRPC calls that a mirror needs from both a raftmq source and its destination."""

from __future__ import annotations

from collections.abc import Collection

from raftmq.client.client import Client
from raftmq.client.net.router import HasHeader
from raftmq.client.retry import may_retry_read, may_retry_write
from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import ANY_NAME, BASIC_RESOURCES, Resource
from raftmq.common.rpc import Method
from raftmq.mirror.positions import CommittedOffset, OffsetRange, Partition
from raftmq.mirror.rpc_helpers import TIMEOUT_MS
from raftmq.v1 import access_pb2, broker_pb2, groups_pb2, rules_pb2


class MirrorConnection:
    """Sends API messages through a connected client, which finds the nodes and retries.

    A mirror needs whole batches, gaps and topic ids, all of which the client's own methods hide.
    """

    def __init__(self, client: Client) -> None:
        self.client = client
        self._router = client._router

    async def read[Request, Reply: HasHeader](self, method: Method[Request, Reply], request: Request) -> Reply:
        """Send an idempotent request to any node, with retries."""
        return await self._router.send_to_any_node(method, request, timeout_ms=TIMEOUT_MS, judge=may_retry_read)

    async def write[Request, Reply: HasHeader](self, method: Method[Request, Reply], request: Request) -> Reply:
        """Send a request to any node, and retry it only if it certainly was not applied."""
        return await self._router.send_to_any_node(method, request, timeout_ms=TIMEOUT_MS, judge=may_retry_write)

    async def call_leader[Request, Reply: HasHeader](
        self, topic: str, partition: int, method: Method[Request, Reply], request: Request, wait_ms: int = 0
    ) -> Reply:
        """Send an idempotent request to a partition's leader, with retries. `wait_ms` extends the timeout for a long
        poll.
        """

        async def attempt() -> Reply:
            return await self._router.to_partition(topic, partition, method, request, timeout_ms=TIMEOUT_MS + wait_ms)

        if not self._router.metadata.image.has_partition(topic, partition):
            await self._router.refresh_quietly(TIMEOUT_MS)
        return await self._router.policy.call(attempt, may_retry_read, timeout_ms=TIMEOUT_MS + wait_ms)

    async def user(self) -> str:
        """Return the name of the caller's user, or "" if it is anonymous."""
        return (await self.read(rpc_methods.WHO_AM_I, access_pb2.WhoAmIRequest())).user

    async def enforces_acls(self, user: str) -> bool:
        return (await self.read(rpc_methods.LIST_RULES, rules_pb2.ListRulesRequest(user=user))).are_enforced

    async def hidden_resource_kinds(self, user: str) -> set[Resource]:
        """Return the kinds of resources whose lists may be incomplete, because `user` may not describe them all."""
        listed = await self.read(rpc_methods.LIST_RULES, rules_pb2.ListRulesRequest(user=user))
        if not listed.are_enforced or user in listed.administrators:
            return set()
        allowed = {rule.resource for rule in listed.rules if rule.name == ANY_NAME and set(rule.allow) - set(rule.deny)}
        denied = {rule.resource for rule in listed.rules if rules_pb2.ACCESS_OPERATION_DESCRIBE in rule.deny}
        return {resource for resource in BASIC_RESOURCES if resource.value not in allowed - denied}

    async def bounds(self, topic: str, topic_id: int, partitions: Collection[int]) -> dict[int, OffsetRange]:
        request = broker_pb2.ListOffsetsRequest(topic=topic, topic_id=topic_id, partitions=partitions)
        listed = await self.read(rpc_methods.LIST_OFFSETS, request)
        return {
            offsets.partition: OffsetRange(offsets.log_start_offset, offsets.high_watermark)
            for offsets in listed.partitions
        }

    async def fetch(
        self, topic: str, topic_id: int, partition: int, offset: int, max_bytes: int, wait_ms: int = 0
    ) -> broker_pb2.FetchResponse:
        """Fetch committed records, as the batches in which they are stored."""
        request = broker_pb2.FetchRequest(
            topic=topic, topic_id=topic_id, partition=partition, offset=offset, max_bytes=max_bytes, kafka_batches=True
        )
        request.max_wait.FromMilliseconds(wait_ms)
        return await self.call_leader(topic, partition, rpc_methods.FETCH, request, wait_ms)

    async def committed_offsets(self, group: str) -> dict[Partition, CommittedOffset]:
        """Return the committed offsets of a consumer group, without those of open transactions."""
        request = groups_pb2.FetchOffsetsRequest(group=group, despite_transactions=True)
        fetched = await self.read(rpc_methods.FETCH_OFFSETS, request)
        return {
            (committed.topic, committed.partition): CommittedOffset(committed.offset, committed.metadata)
            for committed in fetched.offsets
        }
