"""The table of SQS operations.

Each takes and returns a dict in the shape of the JSON protocol, and can raise SqsError or RaftmqError.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping

from raftmq.protocols.sqs import move_tasks, queues, receive_and_delete, send_message
from raftmq.protocols.sqs.errors import SqsError
from raftmq.protocols.sqs.request_parameters import Json
from raftmq.protocols.sqs.session import SqsSession

Operation = Callable[[SqsSession, Json], Awaitable[Json]]


async def _reject_permission_action(_session: SqsSession, _params: Json) -> Json:
    problem = "AddPermission and RemovePermission are not supported. Use 'raftmq acl' to control access to a queue."
    raise SqsError("UnsupportedOperation", problem)


OPERATIONS: Mapping[str, Operation] = {
    "CreateQueue": queues.create_queue,
    "DeleteQueue": queues.delete_queue,
    "PurgeQueue": queues.purge_queue,
    "GetQueueUrl": queues.get_queue_url,
    "ListQueues": queues.list_queues,
    "ListDeadLetterSourceQueues": queues.list_dead_letter_source_queues,
    "GetQueueAttributes": queues.get_queue_attributes,
    "SetQueueAttributes": queues.set_queue_attributes,
    "ListQueueTags": queues.list_queue_tags,
    "TagQueue": queues.tag_queue,
    "UntagQueue": queues.untag_queue,
    "SendMessage": send_message.send_message,
    "SendMessageBatch": send_message.send_message_batch,
    "ReceiveMessage": receive_and_delete.receive_message,
    "DeleteMessage": receive_and_delete.delete_message,
    "DeleteMessageBatch": receive_and_delete.delete_message_batch,
    "ChangeMessageVisibility": receive_and_delete.change_message_visibility,
    "ChangeMessageVisibilityBatch": receive_and_delete.change_message_visibility_batch,
    "StartMessageMoveTask": move_tasks.start_message_move_task,
    "ListMessageMoveTasks": move_tasks.list_message_move_tasks,
    "CancelMessageMoveTask": move_tasks.cancel_message_move_task,
    "AddPermission": _reject_permission_action,
    "RemovePermission": _reject_permission_action,
}
