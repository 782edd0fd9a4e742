"""Generates the table of limits from the constants and configuration keys that enforce them."""

from __future__ import annotations

from typing import Any

from raftmq.common.auth.acl_rules import NAME_MAX
from raftmq.common.process_layout import PROCESSES_MAX
from raftmq.common.settings_schema import Schema
from raftmq.config import models
from raftmq.core.consumer_groups import group
from raftmq.core.consumer_groups import state_machine as group_coordinator
from raftmq.core.metadata import acls, exchanges, policies, queue_groups, quota, share_groups, users, virtual_hosts
from raftmq.core.metadata.topics import INTERNAL_PARTITIONS, TopicPolicy
from raftmq.core.records import batch, compression, protobuf_wire
from raftmq.core.transactions import state_machine as transaction_coordinator
from raftmq.core.transactions import transaction
from raftmq.node.broker.fetch import MAX_BYTES_MAX as FETCH_BYTES_MAX
from raftmq.node.broker.groups import TOPICS_MAX as MEMBER_TOPICS_MAX
from raftmq.node.broker.produce import PLAIN_RECORDS_MAX
from raftmq.node.broker.publish import TOPICS_MAX as ROUTED_TOPICS_MAX
from raftmq.node.broker.queues.receive import BYTES_MAX as RECEIVE_BYTES_MAX
from raftmq.node.broker.queues.receive import MESSAGES_MAX as RECEIVE_MESSAGES_MAX
from raftmq.node.broker.queues.settle import TOKENS_MAX
from raftmq.node.coordinator.group_coordinator import GROUPS_KEPT_MAX
from raftmq.node.queues.group_calls import RESERVED_MAX
from raftmq.node.queues.read_ahead import AHEAD_MAX, WAITING_MAX
from raftmq.protocols.amqp.connections.channel_consumers import CONSUMERS_MAX, UNACKNOWLEDGED_MAX
from raftmq.protocols.amqp.connections.connection import CHANNELS_MAX
from raftmq.protocols.amqp.queue_registry import QUEUES_MAX
from raftmq.protocols.kafka.share.share_members import MEMBERS_MAX as SHARE_MEMBERS_MAX
from raftmq.protocols.sqs.stored_attributes import MESSAGE_BYTES_MAX as SQS_MESSAGE_BYTES_MAX
from raftmq.settings import QUEUE_GROUP_SETTINGS, TOPIC_SETTINGS
from tools.manual.markdown import page, table

PAGE = "docs/reference/limits.md"

Row = tuple[str, str] | tuple[str, str, str]
"""What is limited, the limit, and how to change it if that is possible."""


def limits_page() -> str:
    rows = [
        (f"**{subject}**" if index == 0 else "", *row, "")[:4]
        for subject, limits in _limits().items()
        for index, row in enumerate(limits)
    ]
    return page(
        [
            "# Limits",
            "These are the limits that raftmq enforces on a cluster and its clients. A machine may run out of CPU time "
            "or memory long before it reaches one; see [Sizing](../operate/sizing.md). Where the last column names a "
            "[key of `cluster.yml`](cluster-yml.md) or a [setting](settings.md), the limit shown is its default.",
            table(("Subject", "What is limited", "Limit", "To change it"), rows),
            "The [gRPC reference](grpc/index.md) has the ranges of single fields. The guides to "
            "[Kafka](../build/kafka.md), [RabbitMQ](../build/rabbitmq.md), [SQS](../build/sqs.md) and "
            "[SNS](../build/sns.md) have further limits that apply only to those protocols.",
        ]
    )


def _limits() -> dict[str, list[Row]]:
    limits = models.Limits()
    timeouts = models.Timeouts()
    topic = TOPIC_SETTINGS
    queue = QUEUE_GROUP_SETTINGS
    duration = queue["lease_ms"].text
    return {
        "Cluster": [
            ("Topics, including durable AMQP and SQS queues", f"{limits.max_topics:,}", "`limits.max_topics`"),
            ("Partitions", f"{limits.max_partitions:,}", "`limits.max_partitions`"),
            ("Nodes that vote on the metadata", f"{models.CONTROLLER_VOTERS_MAX}"),
            ("Processes per host", f"{PROCESSES_MAX}"),
            ("Virtual hosts", f"{virtual_hosts.VIRTUAL_HOSTS_MAX:,}"),
            ("Policies", f"{policies.POLICIES_MAX:,}, and {policies.VHOST_POLICIES_MAX:,} per virtual host"),
        ],
        "Topic": [
            ("Length of a name", f"{NAME_MAX} characters"),
            ("Partitions", f"{TopicPolicy().partitions_max:,}"),
            ("Queue groups", f"{queue_groups.GROUPS_OF_TOPIC_MAX}"),
            ("Time for which message ids are remembered", f"At most {_most(topic, 'message_id_window_ms')}"),
        ],
        "Records": [
            (
                "Size of a batch, and so of a record",
                _size(limits.max_batch_bytes),
                f"The topic's `max_batch_bytes`, up to {_size(topic['max_batch_bytes'].high)}",
            ),
            (
                "Size of a batch after decompression",
                _size(compression.RAW_SIZE_MAX),
            ),
            ("Records in a batch", f"{batch.COUNT_MAX:,}"),
            ("Headers of a record", f"{protobuf_wire.RECORD_HEADERS_MAX}"),
            ("Size of a header's name", _size(protobuf_wire.HEADER_NAME_BYTES_MAX)),
            ("Size of a header's value", _size(protobuf_wire.HEADER_VALUE_BYTES_MAX)),
            ("Size of a message id", _size(batch.MESSAGE_ID_BYTES_MAX)),
        ],
        "Queues": [
            ("Highest priority", f"{batch.PRIORITY_MAX}"),
            ("Length of a lease", f"At most {_most(queue, 'lease_ms')} at a time"),
            ("A queue's own delay (`delay_ms`)", f"At most {_most(queue, 'delay_ms')}"),
            ("Ready messages per partition that priorities and fair queuing consider", f"{AHEAD_MAX:,}"),
            ("Messages per partition that wait behind their key", f"{WAITING_MAX:,}"),
            (
                "Messages per partition that outlive retention",
                _size(limits.queue_held_bytes),
                "`limits.queue_held_bytes`",
            ),
        ],
        "Consumer groups": [
            ("Groups", _per_coordinator(group_coordinator.GROUPS_MAX)),
            ("Members of a group", f"{group.MEMBERS_MAX:,}"),
            ("Subscribed topics", f"{MEMBER_TOPICS_MAX:,} per member, and {group.SUBSCRIPTIONS_MAX:,} in a group"),
            ("Partitions with a committed offset, per group", f"{group.OFFSETS_MAX:,}"),
            (
                "Groups beyond which those that were unused for seven days lose their offsets",
                _per_coordinator(GROUPS_KEPT_MAX),
                "`timeouts.offsets_retention_ms`",
            ),
        ],
        "Transactions": [
            ("Transactional ids", _per_coordinator(transaction_coordinator.IDS_MAX)),
            ("Timeout", duration(timeouts.transaction_timeout_max_ms), "`timeouts.transaction_timeout_max_ms`"),
            ("Partitions in a transaction", f"{transaction.PARTS_MAX:,}"),
            ("Consumer groups in a transaction", f"{transaction.GROUPS_MAX}"),
            ("Acknowledgements per partition and queue group", f"{RESERVED_MAX:,}"),
        ],
        "Exchanges": [
            ("Exchanges", f"{exchanges.EXCHANGES_MAX:,}"),
            ("Bindings", f"{exchanges.BINDINGS_TOTAL_MAX:,}, and {exchanges.BINDINGS_MAX:,} per exchange"),
            ("Size of a routing key", _size(exchanges.ROUTING_KEY_BYTES_MAX)),
            ("Words in a binding's pattern", f"{exchanges.PATTERN_WORDS_MAX}, except over AMQP"),
            ("Headers in a binding", f"{exchanges.HEADERS_MAX}"),
            ("Topics that one publish reaches", f"{ROUTED_TOPICS_MAX:,}, except over AMQP"),
        ],
        "Security": [
            ("Users with a password", f"{users.USERS_MAX:,}"),
            ("Access keys", f"{users.KEYS_MAX:,}, and {users.KEYS_OF_USER_MAX} per user"),
            ("ACL rules", f"{acls.RULES_MAX:,}"),
            ("Quotas", f"{quota.QUOTAS_MAX:,}"),
        ],
        "gRPC": [
            ("Size of a request", _size(limits.max_message_bytes), "`limits.max_message_bytes`"),
            ("Records in a `Produce` request, unless they are encoded as a batch", f"{PLAIN_RECORDS_MAX:,}"),
            ("`max_bytes` of a `Fetch`", _size(FETCH_BYTES_MAX)),
            ("What one `Receive` can ask for", f"{RECEIVE_MESSAGES_MAX:,} messages and {_size(RECEIVE_BYTES_MAX)}"),
            ("Delivery tokens in an `Ack`", f"{TOKENS_MAX:,}"),
        ],
        "Kafka": [
            (
                "Size of a request",
                f"{_size(limits.kafka_request_bytes)}, or a sixteenth of the memory limit if that is less",
                "`limits.kafka_request_bytes`",
            ),
            ("Share groups", f"{share_groups.SHARE_GROUPS_MAX:,}"),
            ("Size of a share group", f"{SHARE_MEMBERS_MAX:,} members and {share_groups.TOPICS_MAX:,} topics"),
        ],
        "AMQP": [
            ("Size of a message", _size(limits.max_message_bytes), "`limits.max_message_bytes`"),
            ("Channels per connection", f"{CHANNELS_MAX:,}"),
            ("Consumers per channel", f"{CONSUMERS_MAX:,}"),
            ("Unacknowledged messages per channel", f"{UNACKNOWLEDGED_MAX:,}"),
            ("Transient queues per node", f"{QUEUES_MAX:,}"),
            ("Their messages, per node", _size(limits.temporary_queue_bytes), "`limits.temporary_queue_bytes`"),
        ],
        "SQS": [("Size of a message", _size(SQS_MESSAGE_BYTES_MAX))],
    }


def _most(schema: Schema[Any], name: str) -> str:
    return schema[name].text(schema[name].high)


def _per_coordinator(count: int) -> str:
    return f"{count:,} for each of {INTERNAL_PARTITIONS} coordinators"


def _size(size: int) -> str:
    for unit, name in ((models.MIB, "MiB"), (models.KIB, "KiB")):
        if size % unit == 0:
            return f"{size // unit:,} {name}"
    return f"{size:,} bytes"
