"""One request of a client: who asks, and what it can ask of the broker.

Every call into the broker is made as the client's user, so rights, quotas and the audit log are those of gRPC's calls.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from raftmq.common.auth.callers import Caller
from raftmq.common.ids import GroupId
from raftmq.errors import NotEnoughReplicas, NotReady, Unavailable, UnexpectedVersion
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.security.authorizer import full_name
from raftmq.protocols.sqs import fields
from raftmq.protocols.sqs.attributes import ACCOUNT, Queue, name_in_url, queue_in
from raftmq.protocols.sqs.context import Parts
from raftmq.protocols.sqs.errors import no_such_queue
from raftmq.protocols.sqs.fields import Json
from raftmq.protocols.sqs.label import Label
from raftmq.v1 import admin_pb2

CALL_MS = 15_000
CATCH_UP_MS = 1_000
PAUSE_S = 0.1
REGION = "us-east-1"
"""Where a request names none."""
_DESCRIBE = full_name("Admin.DescribeTopic")


@dataclass(slots=True)
class Call:
    parts: Parts
    caller: Caller
    payer: str | None = None
    """Whose quota it uses; None: nobody's."""
    address: str = ""
    """By which the client has reached this node, as "http://HOST:PORT"."""
    region: str = REGION
    """What the client believes to talk to. Names of resources have it; nothing else depends on it."""

    def url(self, queue: str) -> str:
        return f"{self.address}/{ACCOUNT}/{queue}"

    def arn(self, queue: str) -> str:
        return f"arn:aws:sqs:{self.region}:{ACCOUNT}:{queue}"

    # -- the broker --------------------------------------------------------------------------------------------------

    def expect(self, method: str, request: Any) -> None:
        """Raises the RaftmqError by which ``Service.Method`` would be refused to the caller."""
        self.parts.calls.check(full_name(method), request, self.caller)

    async def once(self, method: str, request: Any, within_ms: int = CALL_MS, group: GroupId | None = None) -> Any:
        """The response of ``Service.Method``. `group`: whose leader answers; one that hangs is not waited for once it
        is replaced. Raises RaftmqError."""
        parts, context = self.parts, CallContext.starting(within_ms, self.caller)
        answer = parts.calls.call_for_client(parts.call_counts, full_name(method), request, context, self.payer)
        if group is None or parts.view.local_partitions.leads(group):
            return await answer
        return await parts.leaders.unless_replaced(group, answer)

    async def ask(self, method: str, request: Any, group: GroupId | None = None) -> Any:
        """As ``once``, and again while leaders change: the client would do the same, but gives up after a few tries."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + CALL_MS / 1000
        while True:
            try:
                return await self.once(method, request, max(1, int((deadline - loop.time()) * 1000)), group)
            except Unavailable as error:
                if isinstance(error, NotEnoughReplicas) or self.parts.is_closing or loop.time() + 1 > deadline:
                    raise
            await asyncio.sleep(PAUSE_S)

    # -- queues ------------------------------------------------------------------------------------------------------

    async def catch_up(self) -> None:
        """Learn what was changed through other nodes, if the controller can be asked."""
        await self.parts.cluster.catch_up(CATCH_UP_MS)

    async def queue(self, ask: Json, *, fresh: bool = False) -> Queue:
        """The queue at the `QueueUrl` of a request. Raises as ``queue_named``."""
        return await self.queue_named(name_in_url(fields.required(ask, "QueueUrl")), fresh=fresh)

    async def queue_named(self, name: str, *, fresh: bool = False) -> Queue:
        """`fresh`: with all changes that were answered before. Raises Refusal and RaftmqError; for a queue that the
        caller may not describe, the same as for one that is not there."""
        cluster = self.parts.cluster
        self.parts.calls.check(_DESCRIBE, admin_pb2.DescribeTopicRequest(name=name), self.caller)
        found = None if fresh else queue_in(cluster.image, name)
        if found is None:
            await self.catch_up()
            found = queue_in(cluster.image, name)
        if found is None:
            if not cluster.is_current():
                raise NotReady("this node has yet to learn from the controller which queues there are")
            raise no_such_queue()
        return found

    async def relabel(self, queue: Queue, change: Callable[[Label], Label]) -> None:
        """Store what `change` makes of the label. Where another change came first, it is applied to what that has left:
        so none is lost. It may be applied to its own result, where an answer was lost. Raises as ``again``."""
        while (label := change(queue.label)) != queue.label:
            request = admin_pb2.AlterTopicRequest(
                name=queue.name, sqs_settings=label.text, expected_version=queue.topic.version
            )
            try:
                await self.ask("Admin.AlterTopic", request)
                return
            except UnexpectedVersion:
                queue = await self.again(queue)
        self.expect("Admin.AlterTopic", admin_pb2.AlterTopicRequest(name=queue.name))

    async def again(self, queue: Queue) -> Queue:
        """`queue` after a change that somebody else has made. Raises Refusal and RaftmqError."""
        found = await self.queue_named(queue.name, fresh=True)
        if found.group.id != queue.group.id:
            raise no_such_queue()
        if found == queue:
            raise NotReady("this node has yet to learn from the controller how the queue was changed")
        return found


def only_group(queue: Queue) -> GroupId | None:
    """That of the queue's partition. None: it has several, as topics may that were not made as queues."""
    partitions = queue.topic.partitions
    return partitions[0].group if len(partitions) == 1 else None
