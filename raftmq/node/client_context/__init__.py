"""The one way from a front end into the node.

context      ``ClientContext`` makes a client's broker calls and appends, with its permissions and quotas
linked_calls ``LinkedCalls`` publishes, consumes and acknowledges over the links to the queues' leaders
node_access  ``NodeAccess``, which a context has as ``node``: the metadata, the leaders, the clock and the budgets
interfaces   what ``NodeAccess`` shows of the parts of a node

The other names here are the values that cross this boundary, the limits of the calls, and functions without state.
Apart from this package, ``raftmq.protocols`` imports only ``node.net``, ``node.scheduling`` and
``node.background_tasks``, which know nothing of the broker. An import contract enforces that.
"""

from raftmq.node.broker.admin import SIDE_BY_SIDE
from raftmq.node.broker.auth_service import CATCH_UP_MS, RULES_MAX
from raftmq.node.broker.dispatch.checked_append import ANY_SIZE, CheckedAppend
from raftmq.node.broker.dispatch.client_activity import ChannelState, ClientActivity, ConsumedSource, ConsumerState
from raftmq.node.broker.dispatch.connection_table import ConnectionTable
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.overload import THROTTLED_PER_S, reject_if_overloaded
from raftmq.node.broker.dispatch.request_validation import duration_from_ms
from raftmq.node.broker.exchange_routing import Headers
from raftmq.node.broker.exchanges import binding_to_proto
from raftmq.node.broker.fetch import MAX_BYTES_MAX
from raftmq.node.broker.groups import GROUP_NAMES, METADATA_BYTES_MAX
from raftmq.node.broker.metadata_view import NAME_SHOWN
from raftmq.node.broker.produce import with_kafka_sequences
from raftmq.node.broker.publish import TOPICS_MAX
from raftmq.node.broker.queue_links.feed import Feed
from raftmq.node.broker.queues.admin import REDRIVE_MAX
from raftmq.node.broker.queues.dead_letters import Carrier, DeadLetter
from raftmq.node.broker.queues.groups import settings_to_proto
from raftmq.node.broker.queues.receive import BYTES_MAX, partition_of_token
from raftmq.node.broker.security.quotas import FETCH_BYTES, client_name_for_host
from raftmq.node.client_context.context import CALL_MS, QUOTA_WAIT_S, RETRY_PAUSE_S, ClientContext, PrivilegedMethods
from raftmq.node.client_context.interfaces import IdleQueue, Leadership, LedPartitions, LedQueues
from raftmq.node.client_context.linked_calls import LinkedCalls
from raftmq.node.client_context.node_access import NodeAccess
from raftmq.node.controller.policy_rollout import names_per_batch
from raftmq.node.controller.unused_topics import StreamPosition
from raftmq.node.io_interfaces import BatchRow, Forward
from raftmq.node.monitoring.queue_progress import INSPECTED, WINDOW_MS, BacklogSample, QueueExpectations, SuspectMessage
from raftmq.node.monitoring.transient_queues import TransientSample
from raftmq.node.partition.leader.append import Ack, Acks
from raftmq.node.partition.leader.queue_full import redact_group_name
from raftmq.node.partition.leader.transactions import TransactionEnd
from raftmq.node.partition.partition_reader import FetchResult, Offsets, Visibility
from raftmq.node.partition.stored_batches import report_skipped
from raftmq.node.peer_rpc_registry import PeerMethods
from raftmq.node.queues.lease_grace import amqp_worker_name
from raftmq.node.queues.orphaned_leases import share_member_worker_name
from raftmq.node.queues.settings import may_acks_unblock_delivery
from raftmq.node.queues.subscription import Credit

__all__ = [
    "ANY_SIZE",
    "BYTES_MAX",
    "CALL_MS",
    "CATCH_UP_MS",
    "FETCH_BYTES",
    "GROUP_NAMES",
    "INSPECTED",
    "MAX_BYTES_MAX",
    "METADATA_BYTES_MAX",
    "NAME_SHOWN",
    "QUOTA_WAIT_S",
    "REDRIVE_MAX",
    "RETRY_PAUSE_S",
    "RULES_MAX",
    "SIDE_BY_SIDE",
    "THROTTLED_PER_S",
    "TOPICS_MAX",
    "WINDOW_MS",
    "Ack",
    "Acks",
    "BacklogSample",
    "BatchRow",
    "CallContext",
    "Carrier",
    "ChannelState",
    "CheckedAppend",
    "ClientActivity",
    "ClientContext",
    "ConnectionTable",
    "ConsumedSource",
    "ConsumerState",
    "Credit",
    "DeadLetter",
    "Feed",
    "FetchResult",
    "Forward",
    "Headers",
    "IdleQueue",
    "Leadership",
    "LedPartitions",
    "LedQueues",
    "LinkedCalls",
    "NodeAccess",
    "Offsets",
    "PeerMethods",
    "PrivilegedMethods",
    "QueueExpectations",
    "StreamPosition",
    "SuspectMessage",
    "TransactionEnd",
    "TransientSample",
    "Visibility",
    "amqp_worker_name",
    "binding_to_proto",
    "client_name_for_host",
    "duration_from_ms",
    "may_acks_unblock_delivery",
    "names_per_batch",
    "partition_of_token",
    "redact_group_name",
    "reject_if_overloaded",
    "report_skipped",
    "settings_to_proto",
    "share_member_worker_name",
    "with_kafka_sequences",
]
