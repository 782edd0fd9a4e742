"""The node's port for Kafka's clients: which handler answers which request, logins and listeners, put together."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from raftmq.common.ids import NodeId
from raftmq.common.timers import next_turn
from raftmq.common.tls.node import Security
from raftmq.config import NodeConfig
from raftmq.node.broker import CallDispatcher
from raftmq.node.broker.view import MetadataView
from raftmq.node.coordinator.coordinator import Coordinator
from raftmq.node.net.interceptor import CallCounts
from raftmq.node.net.listener import Door, MakeContext
from raftmq.node.net.tls_sniffing import PlainTextClients
from raftmq.protocols.kafka.admin import AdminHandlers
from raftmq.protocols.kafka.api import ApiKey
from raftmq.protocols.kafka.coordinators import FindCoordinatorHandler
from raftmq.protocols.kafka.fetches import FetchHandler
from raftmq.protocols.kafka.group_coordinators import GroupCoordinators
from raftmq.protocols.kafka.group_tools import GroupToolHandlers
from raftmq.protocols.kafka.groups import GroupHandlers
from raftmq.protocols.kafka.listener import KafkaListener
from raftmq.protocols.kafka.members import MemberHandlers
from raftmq.protocols.kafka.offsets import OffsetHandlers
from raftmq.protocols.kafka.records import RecordHandlers
from raftmq.protocols.kafka.request_handler import Handler
from raftmq.protocols.kafka.sasl import LoginHandlers
from raftmq.protocols.kafka.session import Address
from raftmq.protocols.kafka.topics import TopicHandlers
from raftmq.protocols.kafka.transaction_tools import TransactionToolHandlers
from raftmq.protocols.kafka.transactions import TransactionHandlers

LOOK_EVERY_S = 10.0


class KafkaHandlers:
    """`address_of`: where Kafka's clients reach a node; None: nowhere."""

    def __init__(
        self,
        config: NodeConfig,
        view: MetadataView,
        coordinator: Coordinator,
        address_of: Callable[[NodeId], Address | None],
        logins: LoginHandlers,
    ) -> None:
        records = RecordHandlers(view)
        topics = TopicHandlers(
            address_of, config.cluster.replication_factor, creates=config.cluster.kafka_create_topics
        )
        admin = AdminHandlers(config, address_of)
        coordinators = GroupCoordinators(view, coordinator)
        transactions, transaction_tools = TransactionHandlers(), TransactionToolHandlers(view)
        self._groups = groups = GroupHandlers(coordinators)
        self._members = members = MemberHandlers(coordinators)
        offsets, tools = OffsetHandlers(coordinators, groups), GroupToolHandlers(coordinators, groups, members)
        self.table: Mapping[ApiKey, Handler] = {
            ApiKey.PRODUCE: records.produce,
            ApiKey.FETCH: FetchHandler(view).fetch,
            ApiKey.LIST_OFFSETS: records.list_offsets,
            ApiKey.OFFSET_FOR_LEADER_EPOCH: records.offset_for_leader_epoch,
            ApiKey.INIT_PRODUCER_ID: transactions.init_producer_id,
            ApiKey.ADD_PARTITIONS_TO_TXN: transactions.add_partitions_to_txn,
            ApiKey.ADD_OFFSETS_TO_TXN: transactions.add_offsets_to_txn,
            ApiKey.TXN_OFFSET_COMMIT: offsets.txn_offset_commit,
            ApiKey.END_TXN: transactions.end_txn,
            ApiKey.DESCRIBE_PRODUCERS: transaction_tools.describe_producers,
            ApiKey.LIST_TRANSACTIONS: transaction_tools.list_transactions,
            ApiKey.DESCRIBE_TRANSACTIONS: transaction_tools.describe_transactions,
            ApiKey.WRITE_TXN_MARKERS: transaction_tools.write_txn_markers,
            ApiKey.SASL_HANDSHAKE: logins.sasl_handshake,
            ApiKey.SASL_AUTHENTICATE: logins.sasl_authenticate,
            ApiKey.METADATA: topics.metadata,
            ApiKey.CREATE_TOPICS: topics.create_topics,
            ApiKey.DELETE_TOPICS: topics.delete_topics,
            ApiKey.CREATE_PARTITIONS: topics.create_partitions,
            ApiKey.DELETE_RECORDS: admin.delete_records,
            ApiKey.DESCRIBE_LOG_DIRS: admin.describe_log_dirs,
            ApiKey.DESCRIBE_CLUSTER: admin.describe_cluster,
            ApiKey.DESCRIBE_CONFIGS: admin.describe_configs,
            ApiKey.ALTER_CONFIGS: admin.alter_configs,
            ApiKey.INCREMENTAL_ALTER_CONFIGS: admin.incremental_alter_configs,
            ApiKey.FIND_COORDINATOR: FindCoordinatorHandler(view, address_of).find_coordinator,
            ApiKey.JOIN_GROUP: groups.join_group,
            ApiKey.SYNC_GROUP: groups.sync_group,
            ApiKey.HEARTBEAT: groups.heartbeat,
            ApiKey.LEAVE_GROUP: groups.leave_group,
            ApiKey.OFFSET_DELETE: admin.offset_delete,
            ApiKey.OFFSET_COMMIT: offsets.offset_commit,
            ApiKey.OFFSET_FETCH: offsets.offset_fetch,
            ApiKey.CONSUMER_GROUP_HEARTBEAT: members.heartbeat,
            ApiKey.CONSUMER_GROUP_DESCRIBE: tools.consumer_group_describe,
            ApiKey.LIST_GROUPS: tools.list_groups,
            ApiKey.DESCRIBE_GROUPS: tools.describe_groups,
            ApiKey.DELETE_GROUPS: tools.delete_groups,
        }

    async def run(self) -> None:
        """Look after consumer groups, until cancelled."""
        while True:
            await next_turn(LOOK_EVERY_S)
            self._groups.look()
            self._members.forget_silent()

    def close(self) -> None:
        self._groups.close()


class KafkaPort:
    """`port`: where to listen. `address_of`: where Kafka's clients reach a node; None: nowhere. While the cluster
    accepts TLS and plain text, so does this port."""

    def __init__(
        self,
        config: NodeConfig,
        port: int,
        address_of: Callable[[NodeId], Address | None],
        connections_max: int,
        calls: CallDispatcher,
        view: MetadataView,
        coordinator: Coordinator,
        counts: CallCounts,
        security: Security,
        plain_text: PlainTextClients,
    ) -> None:
        self._listen_at = config.entry.bind_host, port
        self._upkeep: asyncio.Task[None] | None = None
        logins = LoginHandlers(view, calls.authenticator)
        self._handlers = KafkaHandlers(config, view, coordinator, address_of, logins)

        def serve(tls: MakeContext | None) -> KafkaListener:
            return KafkaListener(
                calls,
                self._handlers.table,
                connections_max=connections_max,
                max_request_bytes=config.cluster.limits.max_message_bytes,
                budget=calls.budget,
                counts=counts,
                tls=tls,
                check=logins.check,
            )

        self._door = Door(serve, security, connections_max, plain_text)

    async def start(self) -> None:
        """Raises OSError."""
        self._upkeep = asyncio.create_task(self._handlers.run(), name="kafka-groups")
        await self._door.open(*self._listen_at)

    async def renew(self) -> None:
        """Take new certificates into use, for new connections."""
        await self._door.renew()

    async def close(self, grace_s: float) -> None:
        self._door.shut()
        for listener in self._door.servers:
            await listener.close(grace_s)
        if self._upkeep is not None:
            self._upkeep.cancel()
        self._handlers.close()
