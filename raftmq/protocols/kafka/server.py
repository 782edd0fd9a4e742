"""Assembles the Kafka front end: the handler of each API, SASL and the server."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from raftmq.common.aligned_timers import sleep_until_aligned
from raftmq.common.ids import NodeId
from raftmq.config import NodeConfig
from raftmq.node.background_tasks import start_supervised
from raftmq.node.client_context import ClientContext, NodeAccess
from raftmq.node.net.interceptor import CallCounts
from raftmq.protocols.kafka.admin.acl_admin import AclHandlers
from raftmq.protocols.kafka.admin.cluster_admin import AdminHandlers
from raftmq.protocols.kafka.admin.configs import ConfigHandlers
from raftmq.protocols.kafka.admin.quota_admin import QuotaHandlers
from raftmq.protocols.kafka.admin.reassignments import ReassignmentHandlers
from raftmq.protocols.kafka.admin.scram_admin import ScramHandlers
from raftmq.protocols.kafka.admin.topics import TopicHandlers, default_policy
from raftmq.protocols.kafka.admin.transaction_admin import TransactionAdminHandlers
from raftmq.protocols.kafka.connection import KafkaServer
from raftmq.protocols.kafka.fetch.fetches import FetchHandler
from raftmq.protocols.kafka.fetch.offset_lookups import OffsetLookups
from raftmq.protocols.kafka.groups.classic_coordinator import ClassicGroupHandlers
from raftmq.protocols.kafka.groups.consumer_protocol import ConsumerHeartbeatHandler
from raftmq.protocols.kafka.groups.find_coordinator import FindCoordinatorHandler
from raftmq.protocols.kafka.groups.group_admin import GroupAdminHandlers
from raftmq.protocols.kafka.groups.group_coordinators import GroupCoordinators
from raftmq.protocols.kafka.groups.offsets import OffsetHandlers
from raftmq.protocols.kafka.produce.produce_handlers import ProduceHandler
from raftmq.protocols.kafka.produce.transactions import TransactionHandlers
from raftmq.protocols.kafka.request_handler import Handler
from raftmq.protocols.kafka.sasl import SaslHandlers
from raftmq.protocols.kafka.session import Address
from raftmq.protocols.kafka.share.share_admin import ShareAdminHandlers
from raftmq.protocols.kafka.share.share_expiry import ShareGroupExpiry
from raftmq.protocols.kafka.share.share_fetches import ShareFetchHandlers
from raftmq.protocols.kafka.share.share_members import ShareMemberHandlers
from raftmq.protocols.kafka.share.share_sessions import ShareSessions
from raftmq.protocols.kafka.share.share_store import ShareGroupStore
from raftmq.protocols.kafka.wire.api_keys import ApiKey

SWEEP_EVERY_S = 10.0
RELEASE_WITHIN_S = 1.0
"""How long a node that shuts down tries to release the records of its share sessions."""


class KafkaHandlers:
    """The table of all request handlers. `address_of` returns a node's Kafka address, if it has one."""

    def __init__(
        self,
        config: NodeConfig,
        address_of: Callable[[NodeId], Address | None],
        sasl: SaslHandlers,
        context: ClientContext,
    ) -> None:
        node = context.node
        store = ShareGroupStore(node, config.cluster.timeouts.share_record_lock_ms)
        lookups = OffsetLookups(node)
        topics = TopicHandlers(address_of, default_policy(config.cluster), creates=config.cluster.kafka_create_topics)
        admin = AdminHandlers(config, address_of)
        configs = ConfigHandlers(config, address_of, store)
        coordinators = GroupCoordinators(node)
        transactions = TransactionHandlers()
        transaction_tools = TransactionAdminHandlers(node)
        self._groups = groups = ClassicGroupHandlers(coordinators)
        self._heartbeat_handler = members = ConsumerHeartbeatHandler(coordinators, groups)
        self._share_members = share_members = ShareMemberHandlers(node, coordinators, groups, store)
        retention_ms = config.cluster.timeouts.offsets_retention_ms
        self._share_expiry = ShareGroupExpiry(share_members, store, context, retention_ms)
        self.share_sessions = ShareSessions(node.leadership, node.budget)
        share_fetches = ShareFetchHandlers(node, self.share_sessions)
        share_admin = ShareAdminHandlers(node, share_members, store)
        offsets = OffsetHandlers(coordinators, groups)
        tools = GroupAdminHandlers(coordinators, groups, members, share_admin)
        acls = AclHandlers(node)
        quotas = QuotaHandlers(node)
        users = ScramHandlers(node)
        moves = ReassignmentHandlers(node)
        self.table: Mapping[ApiKey, Handler] = {
            ApiKey.PRODUCE: ProduceHandler(node).produce,
            ApiKey.FETCH: FetchHandler(node).fetch,
            ApiKey.LIST_OFFSETS: lookups.list_offsets,
            ApiKey.OFFSET_FOR_LEADER_EPOCH: lookups.offset_for_leader_epoch,
            ApiKey.INIT_PRODUCER_ID: transactions.init_producer_id,
            ApiKey.ADD_PARTITIONS_TO_TXN: transactions.add_partitions_to_txn,
            ApiKey.ADD_OFFSETS_TO_TXN: transactions.add_offsets_to_txn,
            ApiKey.TXN_OFFSET_COMMIT: offsets.txn_offset_commit,
            ApiKey.END_TXN: transactions.end_txn,
            ApiKey.DESCRIBE_PRODUCERS: transaction_tools.describe_producers,
            ApiKey.LIST_TRANSACTIONS: transaction_tools.list_transactions,
            ApiKey.DESCRIBE_TRANSACTIONS: transaction_tools.describe_transactions,
            ApiKey.WRITE_TXN_MARKERS: transaction_tools.write_txn_markers,
            ApiKey.SASL_HANDSHAKE: sasl.sasl_handshake,
            ApiKey.SASL_AUTHENTICATE: sasl.sasl_authenticate,
            ApiKey.METADATA: topics.metadata,
            ApiKey.CREATE_TOPICS: topics.create_topics,
            ApiKey.DELETE_TOPICS: topics.delete_topics,
            ApiKey.CREATE_PARTITIONS: topics.create_partitions,
            ApiKey.DELETE_RECORDS: admin.delete_records,
            ApiKey.DESCRIBE_LOG_DIRS: admin.describe_log_dirs,
            ApiKey.DESCRIBE_CLUSTER: admin.describe_cluster,
            ApiKey.DESCRIBE_CONFIGS: configs.describe_configs,
            ApiKey.ALTER_CONFIGS: configs.alter_configs,
            ApiKey.INCREMENTAL_ALTER_CONFIGS: configs.incremental_alter_configs,
            ApiKey.DESCRIBE_ACLS: acls.describe_acls,
            ApiKey.CREATE_ACLS: acls.create_acls,
            ApiKey.DELETE_ACLS: acls.delete_acls,
            ApiKey.DESCRIBE_CLIENT_QUOTAS: quotas.describe_client_quotas,
            ApiKey.ALTER_CLIENT_QUOTAS: quotas.alter_client_quotas,
            ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS: users.describe_user_scram_credentials,
            ApiKey.ALTER_USER_SCRAM_CREDENTIALS: users.alter_user_scram_credentials,
            ApiKey.ALTER_PARTITION_REASSIGNMENTS: moves.alter_partition_reassignments,
            ApiKey.LIST_PARTITION_REASSIGNMENTS: moves.list_partition_reassignments,
            ApiKey.FIND_COORDINATOR: FindCoordinatorHandler(node, address_of).find_coordinator,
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
            ApiKey.SHARE_GROUP_HEARTBEAT: share_members.heartbeat,
            ApiKey.SHARE_FETCH: share_fetches.fetch,
            ApiKey.SHARE_ACKNOWLEDGE: share_fetches.acknowledge,
            ApiKey.SHARE_GROUP_DESCRIBE: share_admin.describe,
            ApiKey.DESCRIBE_SHARE_GROUP_OFFSETS: share_admin.describe_offsets,
            ApiKey.ALTER_SHARE_GROUP_OFFSETS: share_admin.alter_offsets,
            ApiKey.DELETE_SHARE_GROUP_OFFSETS: share_admin.delete_offsets,
        }

    async def run(self) -> None:
        """Expire silent members of all groups, and unused share groups, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._share_expiry.run())
            await self._maintain_groups_forever()

    async def _maintain_groups_forever(self) -> None:
        while True:
            await sleep_until_aligned(SWEEP_EVERY_S)
            self._groups.load_groups()
            self._heartbeat_handler.forget_silent_members()
            self._share_members.sweep()

    def close(self) -> None:
        self._groups.close()


class KafkaFrontEnd(KafkaServer):
    """The Kafka server of a node, with all handlers. `address_of` returns a node's Kafka address, if it has one."""

    def __init__(
        self,
        config: NodeConfig,
        node: NodeAccess,
        counts: CallCounts,
        *,
        address_of: Callable[[NodeId], Address | None],
        connections_max: int,
    ) -> None:
        sasl = SaslHandlers(node, node.authenticator)
        self._handlers = KafkaHandlers(config, address_of, sasl, ClientContext(node, counts))
        self._group_maintenance_task: asyncio.Task[None] | None = None
        super().__init__(
            node,
            self._handlers.table,
            max_request_bytes=config.cluster.limits.kafka_request_bytes,
            connections_max=connections_max,
            budget=node.budget,
            counts=counts,
            check=sasl.check,
        )

    def start(self) -> None:
        self._group_maintenance_task = start_supervised(self._handlers.run(), "kafka-groups")

    async def close(self, grace_s: float) -> None:
        self._handlers.share_sessions.is_stopping = True
        await super().close(grace_s)
        await self._handlers.share_sessions.stop(RELEASE_WITHIN_S)
        if self._group_maintenance_task is not None:
            self._group_maintenance_task.cancel()
        self._handlers.close()
