"""The cases in which a Kafka, AMQP or SQS listener calls the broker with the node's permissions instead of its
client's.

A front end normally calls as its client, and the broker checks the ACLs. Where a protocol cannot work that way, the
front end checks the client's permissions itself and calls through ``ClientContext.with_node_permissions(grant)``. Each
grant below says why it is needed and which check comes first, and it permits only the methods that it lists.

A few operations have no broker method, and use the node's state directly. Each authorizes the nearest method first:

- Kafka's ListOffsets by timestamp searches the local log after ``ListOffsets``. It returns no record contents.
- Kafka's group requests use the local coordinator, which takes only names that ``authorize_group_call`` has returned.
- Kafka's FindCoordinator creates the internal topics after ``Heartbeat`` or ``BeginTransaction``.
- Kafka's WriteTxnMarkers aborts a hanging transaction in a local partition after ``AbortTransaction``.
- Kafka's share groups change their metadata record after ``Heartbeat``, ``SetGroup`` or ``DeleteConsumerGroup``. As
  with ``Receive``, a client that may read a topic gets its missing queue group.
- AMQP's transient queues are authorized as the topics of their names.
- SQS releases the messages that a cancelled ``Receive`` of the client has leased.
"""

from __future__ import annotations

from raftmq.common import rpc_methods
from raftmq.node.client_context import PrivilegedMethods

AMQP_DURABLE_QUEUE = PrivilegedMethods(
    rpc_methods.PRODUCE,
    rpc_methods.RECEIVE,
    rpc_methods.ACK,
    rpc_methods.PARK,
    rpc_methods.RELEASE,
    rpc_methods.EXTEND,
    rpc_methods.PURGE,
    rpc_methods.DESCRIBE_GROUP,
    rpc_methods.DESCRIBE_TOPIC,
    rpc_methods.LIST_OFFSETS,
)
"""All publishers of a durable queue on a node share its batches, and all consumers share one worker, so a call has no
single user. Each channel checks its user before it publishes, consumes, counts or purges, and checks its consumers
again when the ACLs change."""

AMQP_STREAM = PrivilegedMethods(rpc_methods.FETCH, rpc_methods.LIST_OFFSETS)
"""The consumers of a stream are checked and charged like those of a durable queue, by their channels."""

AMQP_DECLARE_QUEUE = PrivilegedMethods(
    rpc_methods.CREATE_TOPIC,
    rpc_methods.ALTER_TOPIC,
    rpc_methods.SET_GROUP,
    rpc_methods.DESCRIBE_GROUP,
    rpc_methods.LIST_OFFSETS,
)
"""Declaring a durable queue creates a topic and its queue group, which would also need permissions on the group. As in
RabbitMQ, the user needs only `create` on the queue and `write` on the destination of its dead letters. A user who may
consume an existing topic gets its missing group, as with ``Receive``, and one who may create it can declare it as a
stream."""

AMQP_AUTO_DELETE = PrivilegedMethods(rpc_methods.DELETE_TOPIC)
"""An auto-delete queue is deleted when its last consumer leaves, as the user who declared it has asked."""

AMQP_STORE_QUEUE = PrivilegedMethods(rpc_methods.CREATE_TOPIC, rpc_methods.BIND)
"""A durable queue that has been in memory so far gets its topic and its bindings. The users who declared and bound it
were authorized then."""

AMQP_IMPLICIT_EXCHANGES = PrivilegedMethods(rpc_methods.DECLARE_EXCHANGE, rpc_methods.DELETE_EXCHANGE)
"""The built-in exchanges (``amq.direct`` and the others) are created when an authorized binding first needs them, and
an auto-delete exchange is deleted with its last binding. Clients expect both from the server."""

AMQP_HOLDING_QUEUE = PrivilegedMethods(rpc_methods.CREATE_TOPIC)
"""The queue that holds a virtual host's delayed messages is created for the first of them. Its publisher needs only
`write` on the delayed exchange."""

SHARE_GROUP_EXPIRY = PrivilegedMethods(rpc_methods.DESCRIBE_GROUP)
"""The coordinator checks whether a share group without members is still in use. No client is involved."""

SHARE_GROUP_START = PrivilegedMethods(rpc_methods.SEEK_GROUP)
"""A queue group that a share group has just created moves to the start that ``by_duration`` configures. The member that
has subscribed to its topic needs only `read`."""

SHARE_SESSION_RELEASE = PrivilegedMethods(rpc_methods.RELEASE, rpc_methods.RETRY)
"""A share session releases the records that its client has acquired, even if the client has lost its permissions."""

SNS_DELIVERY = PrivilegedMethods(rpc_methods.PRODUCE)
"""A publisher needs `write` on the SNS topic only. The user who subscribed a queue needed `write` on that queue."""

SQS_GROUP_START = PrivilegedMethods(rpc_methods.DESCRIBE_GROUP)
"""CreateQueue waits until each partition knows where a recreated queue starts. The response is discarded."""

SQS_MOVE_STATUS = PrivilegedMethods(rpc_methods.ALTER_TOPIC, rpc_methods.DESCRIBE_GROUP, rpc_methods.RELEASE)
"""A move task moves messages as the user who started it. It must still be able to release its leases and record that
it has ended after that user has lost the permissions."""

SQS_MOVE_WITHOUT_ACLS = PrivilegedMethods(rpc_methods.RECEIVE, rpc_methods.PRODUCE, rpc_methods.ACK)
"""In a cluster without ACLs a move task has no user, and every client that is admitted has all permissions."""
