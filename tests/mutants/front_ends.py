"""Bugs of the Kafka, AMQP and SQS front ends. The model of a shared queue has to catch those that name no other
test.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from raftmq.core.metadata import cross_protocol_queues
from raftmq.errors import RaftmqError
from raftmq.node.broker.dispatch.connection_table import ConnectionTable
from raftmq.node.broker.dispatch.cut_off_watch import CutOffWatch
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.forwarded_receives import ForwardedReceives
from raftmq.node.monitoring import diagnostics
from raftmq.node.partition.leader import queue_full
from raftmq.node.queues.inherited_leases import InheritedLeases
from raftmq.node.queues.subscription import Subscription
from raftmq.protocols.amqp.connections.channel_consumers import ChannelSubscriber
from raftmq.protocols.amqp.durable.batch_producer import BatchProducer
from raftmq.protocols.amqp.durable.durable_queues import Topic
from raftmq.protocols.amqp.queues import publish_batcher
from raftmq.protocols.amqp.queues.queue_interface import Settlement
from raftmq.protocols.amqp.queues.settlements import Settlements
from raftmq.protocols.kafka.fetch import fetches
from raftmq.protocols.kafka.produce import produce_handlers as kafka_records
from raftmq.protocols.kafka.produce.append_order import AppendOrder
from raftmq.protocols.sqs import receive_and_delete, send_message
from tests.mutants.table import Patch, instead, mutant, rewrite

front_end_mutant = mutant(
    "front ends",
    "tests/protocols/test_shared_queue_model.py",
    "test_queue_shared_by_four_protocols_loses_no_acknowledged_message",
)


@front_end_mutant
def kafka_error_is_success(patch: Patch) -> None:
    """A Kafka producer receives a success response for a rejected batch."""
    patch.setattr(kafka_records, "_error_response", lambda index, code, message: {"index": index, "base_offset": 0})


@mutant(
    "front ends",
    "tests/protocols/kafka/produce/test_produce.py",
    "test_revoking_a_write_acl_fails_the_next_produce_on_an_open_kafka_connection",
)
def direct_append_without_authorization(patch: Patch) -> None:
    """A batch that reaches its partition without a Produce call is not authorized."""
    rewrite(patch, CallDispatcher, "begin_append", "if self.has_access_checks:", "if False:")


@mutant(
    "front ends",
    "tests/protocols/kafka/produce/test_produce.py",
    "test_kafka_batches_stay_in_order_if_one_takes_the_rpc_path_and_the_next_the_local_fast_path",
)
def direct_append_overtakes(patch: Patch) -> None:
    """A Kafka batch is appended directly although an earlier one of its connection is still waiting."""
    patch.setattr(AppendOrder, "is_free", lambda order, topic, partition: True)


@mutant(
    "front ends",
    "tests/protocols/kafka/fetch/test_fetch_sessions.py",
    "test_incremental_fetch_session_matches_full_fetches",
)
def fetch_session_omits_records(patch: Patch) -> None:
    """A fetch session leaves out a partition that has records if its offsets have not changed."""
    rewrite(
        patch, fetches._Fetch, "_build_topic_responses", "partition.reported and records is None", "partition.reported"
    )


@front_end_mutant
def amqp_confirm_without_retry(patch: Patch) -> None:
    """An AMQP message is confirmed although its append has failed or timed out."""

    @instead(patch, BatchProducer, "_produce")
    async def _(produce, producer, partition, batch):
        with suppress(RaftmqError, TimeoutError):
            await asyncio.wait_for(produce(producer, partition, batch), 0.5)


@front_end_mutant
def amqp_retry_as_a_new_producer(patch: Patch) -> None:
    """An AMQP batch whose response was lost is retried under a new producer id, and stored twice."""

    @instead(patch, BatchProducer, "_produce")
    async def _(produce, producer, partition, batch):
        await produce(producer, partition, batch)
        if batch.header.first_sequence == 2:
            producer._producer = 0
            await produce(producer, partition, batch)


@front_end_mutant
def amqp_requeue_acknowledges(patch: Patch) -> None:
    """An AMQP message that its consumer requeues is acknowledged."""

    @instead(patch, Topic, "settle")
    def _(settle, topic, settlement, tokens):
        return settle(topic, Settlement.ACK if settlement is Settlement.REQUEUE else settlement, tokens)


@front_end_mutant
def amqp_disconnect_acknowledges(patch: Patch) -> None:
    """The unacknowledged messages of a closed AMQP channel are acknowledged."""
    patch.setattr(ChannelSubscriber, "requeue_all", lambda self: self.settle(Settlement.ACK, 0, multiple=True))


@front_end_mutant
def amqp_reject_drops(patch: Patch) -> None:
    """A rejected AMQP message is dropped, although its queue keeps dead letters."""
    patch.setattr(Topic, "_keeps_dead_letters", lambda self: False)


@front_end_mutant
def sqs_send_without_waiting(patch: Patch) -> None:
    """SendMessage succeeds although its append has failed or timed out."""

    @instead(patch, send_message, "append")
    async def _(append, session, queue, messages):
        with suppress(RaftmqError, TimeoutError):
            await asyncio.wait_for(append(session, queue, messages), 0.5)


@front_end_mutant
def sqs_nack_deletes(patch: Patch) -> None:
    """ChangeMessageVisibility deletes the message."""
    patch.setattr(receive_and_delete, "_change_entries_visibility", receive_and_delete._delete_entries)


@front_end_mutant
def delete_takes_the_shared_topic(patch: Patch) -> None:
    """One protocol's deletion of a queue removes the messages that other protocols have yet to consume."""
    patch.setattr(cross_protocol_queues, "must_keep_topic", lambda image, topic, protocol: False)


REDACTION = "tests/node/broker/security/test_redaction.py"


@mutant("front ends", REDACTION, "test_whole_name_of_a_group_decides_whether_it_is_hidden")
def last_word_is_the_group(patch: Patch) -> None:
    """The permission to see a group is checked for the last word of its name."""
    patch.setattr(queue_full, "_group_name_from_metadata", lambda metadata: metadata["behind"].rpartition(" ")[2])


@mutant("front ends", REDACTION, "test_name_that_was_cut_between_nodes_is_hidden")
def cut_name_is_the_group(patch: Patch) -> None:
    """The permission to see a group is checked for a name that was cut on its way from the leader."""
    patch.setattr(queue_full, "_UNCUT_BYTES_MAX", 10_000)


@mutant("front ends", REDACTION, "test_reason_that_blocked_amqp_connections_get_names_no_group")
def blocked_reason_names_the_group(patch: Patch) -> None:
    """Every blocked AMQP connection learns which group is behind."""
    patch.setattr(publish_batcher, "redact_group_name", lambda error, is_visible: error)


@mutant(
    "front ends",
    "tests/node/monitoring/test_diagnostics.py",
    "test_explain_partition_does_not_name_a_group_that_the_caller_may_not_see",
)
def diagnosis_names_the_group(patch: Patch) -> None:
    """The diagnosis of a throttled partition names a group that the caller may not see."""
    rewrite(patch, diagnostics, "explain_partition", "not sees(Resource.GROUP, throttle.group)", "False")


ORDER = "tests/protocols/amqp/durable/test_failover_order.py"


@mutant("front ends", ORDER, "test_delivery_that_is_lost_with_its_leader_is_not_overtaken")
def new_leader_forgets_receive_attempts(patch: Patch) -> None:
    """A receive call that is retried at a new leader gets later messages, while its first ones stay leased."""
    patch.setattr(InheritedLeases, "take", lambda *_: None)


@mutant("front ends", ORDER, "test_delivery_that_is_lost_with_its_leader_is_not_overtaken")
def subscription_numbers_its_leases_apart(patch: Patch) -> None:
    """The call after a subscription cannot collect the leases whose pushes were lost."""
    rewrite(patch, Subscription, "advance", "self._number += 1", "self._number += 1_000")


LINKS = "tests/protocols/amqp/durable/test_queue_links.py"


@mutant("front ends", LINKS, "test_leader_pushes_no_more_than_the_prefetch")
def subscription_keeps_its_credit(patch: Patch) -> None:
    """A leader pushes messages to a node whose consumers have no room for them."""
    rewrite(patch, Subscription, "advance", "left - messages", "left")


@mutant("front ends", LINKS, "test_acknowledgements_that_wait_at_a_leader_survive_its_death")
def lingering_acks_count_as_durable(patch: Patch) -> None:
    """Acknowledgements that were lost with their link are not repeated."""
    rewrite(patch, Settlements, "_on_acks_answered", "if late is None:", "if False:")


@mutant("front ends", LINKS, "test_late_frames_of_a_closed_link_release_no_delivered_message")
def stale_subscription_releases_a_retried_lease(patch: Patch) -> None:
    """A subscription on a link that was given up releases a message that its consumer holds."""
    rewrite(patch, Subscription, "cancel", "if call is None or self._is_retry:", "if call is None:")


CUT_OFF = "tests/node/broker/dispatch/test_cut_off_watch.py"


@mutant("front ends", CUT_OFF, "test_cut_off_node_closes_the_connections_of_every_protocol")
def cut_off_node_keeps_its_clients(patch: Patch) -> None:
    """A node that is cut off refuses only new connections."""

    async def evict(self: ConnectionTable) -> None:
        pass

    patch.setattr(ConnectionTable, "close_non_grpc_connections", evict)


@mutant("front ends", CUT_OFF, "test_node_whose_partitions_work_without_a_controller_keeps_its_clients")
def no_controller_means_cut_off(patch: Patch) -> None:
    """A node without a controller evicts its clients although its partitions work."""
    patch.setattr(CutOffWatch, "_serves_partitions", lambda self, lost: False)


@mutant("front ends", CUT_OFF, "test_overloaded_peers_get_more_time")
def overload_means_cut_off(patch: Patch) -> None:
    """Peers are lost after a fixed time, however late they have been."""

    def advance(self: CutOffWatch) -> None:
        self._silence_cutoff = self._clock.tick() - 4 * self._election_timeout_ms

    patch.setattr(CutOffWatch, "_advance_silence_cutoff", advance)


@mutant("front ends", CUT_OFF, "test_poll_that_a_silent_node_has_forwarded_takes_no_message")
def silent_node_keeps_polling(patch: Patch) -> None:
    """A leader leases messages to the polls of a node that it no longer hears."""
    patch.setattr(ForwardedReceives, "cancel", lambda self, node: None)
