"""The client context of an SQS or SNS request, with access to queues and their stored SQS attributes.

Calls are made as the client's user, so ACLs, quotas and the audit log apply as they do for gRPC.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from google.protobuf.message import Message

from raftmq.common import rpc_methods
from raftmq.common.auth.principals import ANONYMOUS, Caller
from raftmq.common.ids import GroupId
from raftmq.common.rpc import Method
from raftmq.core.records.header_signatures import HeaderSigner
from raftmq.errors import NotReady, UnexpectedVersion
from raftmq.node.client_context import CallContext, ClientContext
from raftmq.protocols.sqs import request_parameters
from raftmq.protocols.sqs.attributes import ACCOUNT, Queue, find_queue, name_in_url
from raftmq.protocols.sqs.errors import no_such_queue_error
from raftmq.protocols.sqs.request_parameters import Json
from raftmq.protocols.sqs.shared_state import SqsContext
from raftmq.protocols.sqs.stored_attributes import Label
from raftmq.v1 import admin_pb2

CATCH_UP_MS = 1_000
REGION = "us-east-1"
"""The region of a request that names none."""


class SqsSession(ClientContext):
    """The client context of one SQS or SNS request, or of one step of a move task.

    `address` is the endpoint URL at which the client reached this node, and `region` is the region that it signed for.
    Both appear in the names of resources, and nothing else depends on them. `trace` is the request's X-Amzn-Trace-Id,
    which the messages that it sends inherit.
    """

    def __init__(
        self,
        context: SqsContext,
        caller: Caller = ANONYMOUS,
        host: str = "",
        address: str = "",
        region: str = REGION,
        trace: str = "",
    ) -> None:
        super().__init__(context.node, context.call_counts, host, caller, context.leaders)
        self.context = context
        self.address = address
        self.region = region
        self.trace = trace
        self.has_quota = bool(host)
        self.invocation_id = ""
        """The id that an AWS SDK sends with a request and with all of its retries, if there is one."""

    @property
    def seals(self) -> HeaderSigner:
        return self.context.cluster.image.users.seals

    def is_record_from_backup(self, append_time_ms: int) -> bool:
        """Return whether a record with this append time comes from a backup from which the cluster was restored."""
        return append_time_ms < self.node.restored_ms

    def url(self, queue: str) -> str:
        return f"{self.address}/{ACCOUNT}/{queue}"

    def arn(self, queue: str) -> str:
        return f"arn:aws:sqs:{self.region}:{ACCOUNT}:{queue}"

    # -- the broker --------------------------------------------------------------------------------------------------

    @property
    def is_closing(self) -> bool:
        return self.context.is_closing

    def _attempt[RequestT: Message, ResponseT: Message](
        self,
        method: Method[RequestT, ResponseT],
        request: RequestT,
        context: CallContext,
        group: GroupId | None,
        on_routed: Callable[[], None] | None = None,
    ) -> Awaitable[ResponseT]:
        """Make one attempt at a broker call. A call to a remote partition leader is watched for a leader change, but a
        call to this node is not.
        """
        is_local = group is not None and self.node.leadership.leads(group)
        return super()._attempt(method, request, context, None if is_local else group, on_routed)

    # -- queues ------------------------------------------------------------------------------------------------------

    async def catch_up(self) -> None:
        """Catch up with metadata changes made through other nodes, if the controller is reachable."""
        await self.context.cluster.catch_up(CATCH_UP_MS)

    async def queue(self, params: Json, *, fresh: bool = False) -> Queue:
        """Return the queue that the request's `QueueUrl` names, or raise SqsError or RaftmqError."""
        return await self.queue_named(name_in_url(request_parameters.required_text(params, "QueueUrl")), fresh=fresh)

    async def queue_named(self, name: str, *, fresh: bool = False) -> Queue:
        """Return a queue, or raise SqsError or RaftmqError.

        With `fresh`, it reflects all acknowledged changes. A queue that the caller may not describe gives the same
        error as a missing one.
        """
        cluster = self.context.cluster
        self.authorize(rpc_methods.DESCRIBE_TOPIC, admin_pb2.DescribeTopicRequest(name=name))
        queue = None if fresh else find_queue(cluster.image, name)
        if queue is None:
            await self.catch_up()
            queue = find_queue(cluster.image, name)
        if queue is None:
            if not cluster.is_current():
                raise NotReady("this node has not yet received the current list of queues from the controller")
            raise no_such_queue_error()
        return queue

    async def update_queue_metadata(self, queue: Queue, change: Callable[[Label], Label]) -> None:
        """Update the queue's stored SQS attributes, tags or move tasks by applying the function `change`.

        After a concurrent update it is applied again to the new state, so no update is lost. If a response was lost, it
        may be applied to its own result. This can raise SqsError or RaftmqError.
        """
        while (label := change(queue.label)) != queue.label:
            request = admin_pb2.AlterTopicRequest(
                name=queue.name, sqs_settings=label.text, expected_version=queue.topic.version
            )
            try:
                await self.call(rpc_methods.ALTER_TOPIC, request, retry=True)
                return
            except UnexpectedVersion:
                queue = await self.reload_queue(queue)
        self.authorize(rpc_methods.ALTER_TOPIC, admin_pb2.AlterTopicRequest(name=queue.name))

    async def reload_queue(self, queue: Queue) -> Queue:
        """Reload `queue` after a concurrent change. This can raise SqsError or RaftmqError."""
        current = await self.queue_named(queue.name, fresh=True)
        if current.group.id != queue.group.id:
            raise no_such_queue_error()
        if current == queue:
            raise NotReady("this node has not yet received the queue's latest change from the controller")
        return current


def single_partition_raft_group(queue: Queue) -> GroupId | None:
    """Return the Raft group of the queue's only partition, or None if its topic has several."""
    partitions = queue.topic.partitions
    return partitions[0].group if len(partitions) == 1 else None
