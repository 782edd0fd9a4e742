"""The declaration of every method of ``raftmq.v1``: its request, response, permissions, routing and quotas.

Clients and nodes make calls with these constants, so mypy checks the request and knows the response. `Rpc` explains the
flags. A node does not start if a method of the ``.proto`` files has no declaration.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from raftmq.common.auth.acl_rules import BASIC_RESOURCES, Operation
from raftmq.common.rpc import EVERY_NAME, ITSELF, AnyRpc, Exemption, Method, Need, Rpc, StreamMethod
from raftmq.errors import UnknownExchange, UnknownGroup, UnknownQueueGroup, UnknownTopic
from raftmq.v1 import (
    access_pb2,
    admin_pb2,
    backup_pb2,
    broker_pb2,
    cluster_pb2,
    connections_pb2,
    exchanges_pb2,
    groups_pb2,
    mirrored_queues_pb2,
    mirrors_pb2,
    monitoring_pb2,
    plans_pb2,
    queue_pb2,
    rules_pb2,
    transactions_pb2,
)

READ, WRITE, CREATE, ALTER, DELETE, DESCRIBE = Operation
TOPIC, GROUP, EXCHANGE, CLUSTER = BASIC_RESOURCES


def _topic(operation: Operation, field: str = "topic") -> Need:
    return Need(operation, TOPIC, field, UnknownTopic)


def _removal_need(unless: Exemption, field: str = "topic") -> Need:
    """Require DELETE permission on the request's topic, `unless` the request removes no records."""
    return Need(DELETE, TOPIC, field, UnknownTopic, unless, "this request would remove records")


def _exchange(operation: Operation, field: str = "exchange") -> Need:
    return Need(operation, EXCHANGE, field, UnknownExchange)


def _waive_for_binding_rules(*needs: Need) -> list[Need]:
    """Waive `needs` for a caller that has BINDING ACL rules for both the source and the destination of the binding."""
    return [replace(need, unless=Exemption.MAY_BIND) for need in needs]


_SIGNED_IN: tuple[Need, ...] = ()
_SEE_CLUSTER = (Need(DESCRIBE, CLUSTER),)
_OPERATE = (Need(ALTER, CLUSTER),)
_ADMINISTER = (Need(WRITE, CLUSTER),)
"""Changing users and rules lets a caller become anyone, and backups hold all records and password verifiers."""
_WORK = (Need(READ, GROUP, "group", UnknownQueueGroup), _topic(READ))
_ALTER_QUEUE = (Need(ALTER, GROUP, "group", UnknownQueueGroup), _topic(DESCRIBE))
"""Queue groups of different topics may share a name, so changing one also needs access to its topic."""
_SKIP = _removal_need(Exemption.PASSES_NOTHING_OVER)
_COPY_QUEUE = (_topic(WRITE), _topic(ALTER), Need(ALTER, GROUP, "group", UnknownQueueGroup), _SKIP)
_MIRROR_BYTES = (1024 + 64) * 1024
"""An AMQP message may have a body of ``limits.max_message_bytes``. This leaves room for its headers and for the
request, so that it can be mirrored into a cluster with the same limit."""

# fmt: off
# -- Broker ------------------------------------------------------------------------------------------------------------

PRODUCE = Method(broker_pb2.ProduceRequest, broker_pb2.ProduceResponse, [_topic(WRITE)], produces=True)
FETCH = Method(broker_pb2.FetchRequest, broker_pb2.FetchResponse,
    [_topic(READ)], reads=True, long_poll=True, uses_topic=True, fetches=True)
# Each message is authorized as a Produce.
PRODUCE_STREAM = StreamMethod(broker_pb2.ProduceStreamRequest, broker_pb2.ProduceStreamResponse,
    _SIGNED_IN, per_message=(TOPIC, WRITE), produces=True)
# It is authorized as a Fetch.
SUBSCRIBE = StreamMethod(broker_pb2.SubscribeRequest, broker_pb2.SubscribeResponse,
    _SIGNED_IN, per_message=(TOPIC, READ), fetches=True)
LIST_OFFSETS = Method(broker_pb2.ListOffsetsRequest, broker_pb2.ListOffsetsResponse, [_topic(DESCRIBE)], reads=True)
INIT_PRODUCER = Method(broker_pb2.InitProducerRequest, broker_pb2.InitProducerResponse, _SIGNED_IN)
DESCRIBE_PRODUCERS = Method(broker_pb2.DescribeProducersRequest, broker_pb2.DescribeProducersResponse,
    [_topic(DESCRIBE)], reads=True)
GET_METADATA = Method(broker_pb2.GetMetadataRequest, broker_pb2.GetMetadataResponse,
    _SIGNED_IN, reads=True, filters={"topics": {"name": TOPIC}})
GET_SERVER_INFO = Method(broker_pb2.GetServerInfoRequest, broker_pb2.GetServerInfoResponse, _SIGNED_IN, reads=True)

# -- Admin -------------------------------------------------------------------------------------------------------------

# Its queue groups need what SetGroup needs, except DELETE: the creator of a topic decides its retention.
CREATE_TOPIC = Method(admin_pb2.CreateTopicRequest, admin_pb2.CreateTopicResponse,
    [Need(CREATE, TOPIC, "name"), Need(ALTER, GROUP, "queue_groups[].name"),
    Need(READ, TOPIC, "name", unless=Exemption.HAS_NO_GROUPS),
    _topic(WRITE, "queue_groups[].settings.dead_letter_topic"),
    Need(WRITE, EXCHANGE, "queue_groups[].settings.dead_letter_exchange"),
    Need(DELETE, TOPIC, "name", unless=Exemption.CREATES_WHAT_STAYS, purpose="it would be deleted when unused")],
    catches_up=True, free=True)
# Each topic is authorized as a CreateTopic.
CREATE_TOPICS = Method(admin_pb2.CreateTopicsRequest, admin_pb2.CreateTopicsResponse, _SIGNED_IN, free=True)
ALTER_TOPIC = Method(admin_pb2.AlterTopicRequest, admin_pb2.AlterTopicResponse,
    [_topic(ALTER, "name"), _removal_need(Exemption.ALTERS_NO_RETENTION, "name")], catches_up=True, free=True)
DELETE_TOPIC = Method(admin_pb2.DeleteTopicRequest, admin_pb2.DeleteTopicResponse,
    [_topic(DELETE, "name")], catches_up=True, free=True)
LIST_TOPICS = Method(admin_pb2.ListTopicsRequest, admin_pb2.ListTopicsResponse,
    _SIGNED_IN, reads=True, free=True, filters={"topics": {"name": TOPIC}})
DESCRIBE_TOPIC = Method(admin_pb2.DescribeTopicRequest, admin_pb2.DescribeTopicResponse,
    [_topic(DESCRIBE, "name")], reads=True, free=True)
DELETE_RECORDS = Method(admin_pb2.DeleteRecordsRequest, admin_pb2.DeleteRecordsResponse, [_topic(DELETE)], free=True)
CREATE_VIRTUAL_HOST = Method(admin_pb2.CreateVirtualHostRequest, admin_pb2.CreateVirtualHostResponse,
    _OPERATE, free=True)
ALTER_VIRTUAL_HOST = Method(admin_pb2.AlterVirtualHostRequest, admin_pb2.AlterVirtualHostResponse, _OPERATE, free=True)
DELETE_VIRTUAL_HOST = Method(admin_pb2.DeleteVirtualHostRequest, admin_pb2.DeleteVirtualHostResponse,
    [*_OPERATE,
    Need(WRITE, CLUSTER, unless=Exemption.IS_UNFORCED, purpose="this request would delete queues and exchanges")],
    free=True)
# It omits the virtual hosts that the caller may not use.
LIST_VIRTUAL_HOSTS = Method(admin_pb2.ListVirtualHostsRequest, admin_pb2.ListVirtualHostsResponse,
    _SIGNED_IN, reads=True, free=True)
# A policy can delete the messages of any queue, or send them to another one.
SET_POLICY = Method(admin_pb2.SetPolicyRequest, admin_pb2.SetPolicyResponse, _ADMINISTER, free=True)
DELETE_POLICY = Method(admin_pb2.DeletePolicyRequest, admin_pb2.DeletePolicyResponse, _ADMINISTER, free=True)
LIST_POLICIES = Method(admin_pb2.ListPoliciesRequest, admin_pb2.ListPoliciesResponse,
    _SEE_CLUSTER, reads=True, free=True)
SET_QUOTA = Method(admin_pb2.SetQuotaRequest, admin_pb2.SetQuotaResponse, _OPERATE, free=True)
DELETE_QUOTA = Method(admin_pb2.DeleteQuotaRequest, admin_pb2.DeleteQuotaResponse, _OPERATE, free=True)
LIST_QUOTAS = Method(admin_pb2.ListQuotasRequest, admin_pb2.ListQuotasResponse, _SEE_CLUSTER, reads=True, free=True)

# -- Cluster -----------------------------------------------------------------------------------------------------------

DESCRIBE_CLUSTER = Method(cluster_pb2.DescribeClusterRequest, cluster_pb2.DescribeClusterResponse,
    _SEE_CLUSTER, reads=True, free=True)
LIST_REPLICAS = Method(cluster_pb2.ListReplicasRequest, cluster_pb2.ListReplicasResponse,
    _SEE_CLUSTER, reads=True, free=True)
TRANSFER_LEADER = Method(cluster_pb2.TransferLeaderRequest, cluster_pb2.TransferLeaderResponse, _OPERATE, free=True)
RAISE_CLUSTER_VERSION = Method(cluster_pb2.RaiseClusterVersionRequest, cluster_pb2.RaiseClusterVersionResponse,
    _OPERATE, free=True)
ADD_NODE = Method(cluster_pb2.AddNodeRequest, cluster_pb2.AddNodeResponse, _OPERATE, free=True)
DRAIN_NODE = Method(cluster_pb2.DrainNodeRequest, cluster_pb2.DrainNodeResponse, _OPERATE, free=True)
REMOVE_NODE = Method(cluster_pb2.RemoveNodeRequest, cluster_pb2.RemoveNodeResponse, _OPERATE, free=True)
MOVE_REPLICA = Method(cluster_pb2.MoveReplicaRequest, cluster_pb2.MoveReplicaResponse, _OPERATE, free=True)
CHANGE_REPLICATION_FACTOR = Method(cluster_pb2.ChangeReplicationFactorRequest,
    cluster_pb2.ChangeReplicationFactorResponse, _OPERATE, free=True)
REPAIR_NODE = Method(cluster_pb2.RepairNodeRequest, cluster_pb2.RepairNodeResponse, _OPERATE, free=True)
BALANCE = Method(cluster_pb2.BalanceRequest, cluster_pb2.BalanceResponse, _OPERATE, free=True)
RECOVER = Method(cluster_pb2.RecoverRequest, cluster_pb2.RecoverResponse, _OPERATE, free=True)
GIVE_UP_LOST_RECORDS = Method(cluster_pb2.GiveUpLostRecordsRequest, cluster_pb2.GiveUpLostRecordsResponse,
    _OPERATE, free=True)
RESTORE_LOST_RECORDS = Method(cluster_pb2.RestoreLostRecordsRequest, cluster_pb2.RestoreLostRecordsResponse,
    _OPERATE, free=True)
LIST_OPERATIONS = Method(cluster_pb2.ListOperationsRequest, cluster_pb2.ListOperationsResponse,
    _SEE_CLUSTER, reads=True, free=True)
GET_OPERATION = Method(cluster_pb2.GetOperationRequest, cluster_pb2.GetOperationResponse,
    _SEE_CLUSTER, reads=True, free=True)
CANCEL_OPERATION = Method(cluster_pb2.CancelOperationRequest, cluster_pb2.CancelOperationResponse, _OPERATE, free=True)

# -- Exchanges ---------------------------------------------------------------------------------------------------------

DECLARE_EXCHANGE = Method(exchanges_pb2.DeclareExchangeRequest, exchanges_pb2.DeclareExchangeResponse,
    [Need(CREATE, EXCHANGE, "name", unless=Exemption.RELABELS), _exchange(WRITE, "alternate_exchange"),
    Need(ALTER, EXCHANGE, "name", UnknownExchange, Exemption.DECLARES)])
# With force, it is also unbound from every other exchange of its virtual host.
DELETE_EXCHANGE = Method(exchanges_pb2.DeleteExchangeRequest, exchanges_pb2.DeleteExchangeResponse,
    [_exchange(DELETE, "name"), Need(ALTER, EXCHANGE, EVERY_NAME, unless=Exemption.MAY_UNBIND_SOURCES)])
BIND = Method(exchanges_pb2.BindRequest, exchanges_pb2.BindResponse,
    _waive_for_binding_rules(_exchange(ALTER), _topic(WRITE, "binding.topic"), _exchange(WRITE, "binding.exchange")))
UNBIND = Method(exchanges_pb2.UnbindRequest, exchanges_pb2.UnbindResponse, _waive_for_binding_rules(_exchange(ALTER)))
LIST_EXCHANGES = Method(exchanges_pb2.ListExchangesRequest, exchanges_pb2.ListExchangesResponse,
    _SIGNED_IN, reads=True, filters={"exchanges": {"name": EXCHANGE}})
TRACE_ROUTE = Method(exchanges_pb2.TraceRouteRequest, exchanges_pb2.TraceRouteResponse,
    [_exchange(DESCRIBE)], reads=True)
# Creating a binding already required WRITE on its topic.
PUBLISH = Method(exchanges_pb2.PublishRequest, exchanges_pb2.PublishResponse, [_exchange(WRITE)], produces=True)
# Each item is authorized as a Publish or a Produce.
PUBLISH_MANY = StreamMethod(exchanges_pb2.PublishManyRequest, exchanges_pb2.PublishManyResponse,
    _SIGNED_IN, per_message=(EXCHANGE, WRITE), produces=True)

# -- Queue -------------------------------------------------------------------------------------------------------------

RECEIVE = Method(queue_pb2.ReceiveRequest, queue_pb2.ReceiveResponse,
    [Need(READ, GROUP, "group"), _topic(READ)], long_poll=True, uses_topic=True, fetches=True)
# It is authorized as a Receive, and each message that settles is a call of its own.
WORK = StreamMethod(queue_pb2.WorkRequest, queue_pb2.WorkResponse,
    _SIGNED_IN, per_message=(GROUP, READ), produces=True, fetches=True)
ACK = Method(queue_pb2.AckRequest, queue_pb2.AckResponse, _WORK)
ACK_AND_PUBLISH = Method(queue_pb2.AckAndPublishRequest, queue_pb2.AckAndPublishResponse,
    [*_WORK, _topic(WRITE)], produces=True)
RELEASE = Method(queue_pb2.ReleaseRequest, queue_pb2.ReleaseResponse, _WORK)
RETRY = Method(queue_pb2.RetryRequest, queue_pb2.RetryResponse, _WORK)
PARK = Method(queue_pb2.ParkRequest, queue_pb2.ParkResponse, _WORK)
EXTEND = Method(queue_pb2.ExtendRequest, queue_pb2.ExtendResponse, _WORK)
SET_GROUP = Method(queue_pb2.SetGroupRequest, queue_pb2.SetGroupResponse,
    [Need(ALTER, GROUP, "group"), _topic(READ), _topic(WRITE, "settings.dead_letter_topic"),
    Need(WRITE, EXCHANGE, "settings.dead_letter_exchange"), _removal_need(Exemption.SETS_NO_REMOVAL)])
DELETE_GROUP = Method(queue_pb2.DeleteGroupRequest, queue_pb2.DeleteGroupResponse,
    [Need(DELETE, GROUP, "group", UnknownQueueGroup), _topic(DESCRIBE)])
LIST_GROUPS = Method(queue_pb2.ListGroupsRequest, queue_pb2.ListGroupsResponse,
    [_topic(DESCRIBE)], reads=True, filters={"groups": {"group": GROUP, "topic": TOPIC}})
DESCRIBE_GROUP = Method(queue_pb2.DescribeGroupRequest, queue_pb2.DescribeGroupResponse,
    [Need(DESCRIBE, GROUP, "group", UnknownQueueGroup), _topic(DESCRIBE)], reads=True)
PEEK = Method(queue_pb2.PeekRequest, queue_pb2.PeekResponse, _WORK, reads=True, fetches=True)
REDRIVE = Method(queue_pb2.RedriveRequest, queue_pb2.RedriveResponse, _ALTER_QUEUE)
DROP_PARKED = Method(queue_pb2.DropParkedRequest, queue_pb2.DropParkedResponse,
    [*_ALTER_QUEUE, _SKIP])
# It also needs WRITE on the destinations, which it appends to as the caller.
MOVE_BACK = Method(queue_pb2.MoveBackRequest, queue_pb2.MoveBackResponse, [*_ALTER_QUEUE, *_WORK])
PURGE = Method(queue_pb2.PurgeRequest, queue_pb2.PurgeResponse,
    [*_ALTER_QUEUE, _SKIP])
SEEK_GROUP = Method(queue_pb2.SeekGroupRequest, queue_pb2.SeekGroupResponse,
    [*_ALTER_QUEUE, _SKIP])
RESUME_GROUP = Method(queue_pb2.ResumeGroupRequest, queue_pb2.ResumeGroupResponse, _ALTER_QUEUE)
# Without a group, the message is cancelled for all groups. Permission to write includes cancelling.
CANCEL_SCHEDULED = Method(queue_pb2.CancelScheduledRequest, queue_pb2.CancelScheduledResponse,
    [*_ALTER_QUEUE, Need(WRITE, TOPIC, "topic", UnknownTopic, Exemption.IS_OF_ONE_GROUP)])
FIND_PROCESSED_KEYS = Method(queue_pb2.FindProcessedKeysRequest, queue_pb2.FindProcessedKeysResponse, _WORK, reads=True)
# Each node omits the queues that the caller may not see.
LIST_TEMPORARY_QUEUES = Method(queue_pb2.ListTemporaryQueuesRequest, queue_pb2.ListTemporaryQueuesResponse,
    _SIGNED_IN, reads=True)

# -- Groups ------------------------------------------------------------------------------------------------------------

HEARTBEAT = Method(groups_pb2.HeartbeatRequest, groups_pb2.HeartbeatResponse,
    [Need(READ, GROUP, "group"), _topic(READ, "topics[]")], long_poll=True)
POLL = Method(groups_pb2.PollRequest, groups_pb2.PollResponse,
    [Need(READ, GROUP, "group", UnknownGroup), _topic(READ, "positions[].topic")], reads=True, long_poll=True,
    fetches=True)
COMMIT_OFFSETS = Method(groups_pb2.CommitOffsetsRequest, groups_pb2.CommitOffsetsResponse,
    [Need(READ, GROUP, "group"), _topic(READ, "offsets[].topic")])
FETCH_OFFSETS = Method(groups_pb2.FetchOffsetsRequest, groups_pb2.FetchOffsetsResponse,
    [Need(DESCRIBE, GROUP, "group", UnknownGroup), _topic(DESCRIBE, "topics[].topic")], reads=True,
    filters={"offsets": {"topic": TOPIC}, "assigned": {"topic": TOPIC}, "in_doubt": {"topic": TOPIC}})
LIST_CONSUMER_GROUPS = Method(groups_pb2.ListConsumerGroupsRequest, groups_pb2.ListConsumerGroupsResponse,
    [_topic(DESCRIBE)], reads=True, filters={"groups": {"group": GROUP}, "groups[].topics": {ITSELF: TOPIC}})
DESCRIBE_CONSUMER_GROUP = Method(groups_pb2.DescribeConsumerGroupRequest, groups_pb2.DescribeConsumerGroupResponse,
    [Need(DESCRIBE, GROUP, "group", UnknownGroup)], reads=True, filters={"partitions": {"topic": TOPIC},
    "members[].topics": {ITSELF: TOPIC}, "members[].assigned": {"topic": TOPIC},
    "members[].revoking": {"topic": TOPIC}})
RESET_OFFSETS = Method(groups_pb2.ResetOffsetsRequest, groups_pb2.ResetOffsetsResponse,
    [Need(ALTER, GROUP, "group"), _topic(DESCRIBE, "topic.topic"),
    _removal_need(Exemption.RESETS_NOTHING_KEPT, "topic.topic")])
DELETE_OFFSETS = Method(groups_pb2.DeleteOffsetsRequest, groups_pb2.DeleteOffsetsResponse,
    [Need(ALTER, GROUP, "group", UnknownGroup), _topic(DESCRIBE, "topic.topic"),
    _removal_need(Exemption.RESETS_NOTHING_KEPT, "topic.topic")])
DELETE_CONSUMER_GROUP = Method(groups_pb2.DeleteConsumerGroupRequest, groups_pb2.DeleteConsumerGroupResponse,
    [Need(DELETE, GROUP, "group", UnknownGroup)])

# -- Backup ------------------------------------------------------------------------------------------------------------

GET_LOG_END = Method(backup_pb2.GetLogEndRequest, backup_pb2.GetLogEndResponse, _ADMINISTER, reads=True)
LIST_LOG_ENDS = Method(backup_pb2.ListLogEndsRequest, backup_pb2.ListLogEndsResponse, _ADMINISTER, reads=True)
# A backup makes thousands of these calls, each after a request for the log's end, which is audited.
READ_LOG = Method(backup_pb2.ReadLogRequest, backup_pb2.ReadLogResponse,
    _ADMINISTER, reads=True, frequent=True, fetches=True)
READ_STATE = StreamMethod(backup_pb2.ReadStateRequest, backup_pb2.ReadStateResponse, _ADMINISTER, fetches=True)

# -- Access ------------------------------------------------------------------------------------------------------------

LOGIN = StreamMethod(access_pb2.LoginRequest, access_pb2.LoginResponse, (), anonymous=True, free=True)
LOGOUT = Method(access_pb2.LogoutRequest, access_pb2.LogoutResponse, _SIGNED_IN, free=True)
WHO_AM_I = Method(access_pb2.WhoAmIRequest, access_pb2.WhoAmIResponse, _SIGNED_IN, reads=True, free=True)
SET_USER = Method(access_pb2.SetUserRequest, access_pb2.SetUserResponse,
    [Need(WRITE, CLUSTER, unless=Exemption.IS_OWN_PASSWORD)], free=True)
ALTER_SCRAM_CREDENTIALS = Method(access_pb2.AlterScramCredentialsRequest, access_pb2.AlterScramCredentialsResponse,
    _ADMINISTER, free=True)
DELETE_USER = Method(access_pb2.DeleteUserRequest, access_pb2.DeleteUserResponse, _ADMINISTER, free=True)
LIST_USERS = Method(access_pb2.ListUsersRequest, access_pb2.ListUsersResponse,
    [*_SEE_CLUSTER, Need(WRITE, CLUSTER, unless=Exemption.OMITS_VERIFIERS)], reads=True, free=True)
# Not even for oneself: it would turn a temporary certificate or token into permanent access.
CREATE_ACCESS_KEY = Method(access_pb2.CreateAccessKeyRequest, access_pb2.CreateAccessKeyResponse,
    _ADMINISTER, free=True)
DELETE_ACCESS_KEY = Method(access_pb2.DeleteAccessKeyRequest, access_pb2.DeleteAccessKeyResponse,
    _ADMINISTER, free=True)
LIST_ACCESS_KEYS = Method(access_pb2.ListAccessKeysRequest, access_pb2.ListAccessKeysResponse,
    [Need(DESCRIBE, CLUSTER, unless=Exemption.IS_ABOUT_CALLER)], reads=True, free=True)
ADD_RULES = Method(rules_pb2.AddRulesRequest, rules_pb2.AddRulesResponse, _ADMINISTER, free=True)
REMOVE_RULES = Method(rules_pb2.RemoveRulesRequest, rules_pb2.RemoveRulesResponse, _ADMINISTER, free=True)
DISABLE_ACLS = Method(rules_pb2.DisableAclsRequest, rules_pb2.DisableAclsResponse, _ADMINISTER, free=True)
LIST_RULES = Method(rules_pb2.ListRulesRequest, rules_pb2.ListRulesResponse,
    [Need(DESCRIBE, CLUSTER, unless=Exemption.IS_ABOUT_CALLER)], reads=True, free=True)

# -- Monitoring --------------------------------------------------------------------------------------------------------

GET_OVERVIEW = Method(monitoring_pb2.GetOverviewRequest, monitoring_pb2.GetOverviewResponse, _SEE_CLUSTER, reads=True)
GET_HISTORY = Method(monitoring_pb2.GetHistoryRequest, monitoring_pb2.GetHistoryResponse,
    [Need(DESCRIBE, CLUSTER, unless=Exemption.NAMES_A_RESOURCE),
    Need(DESCRIBE, GROUP, "queue.group", UnknownQueueGroup), _topic(DESCRIBE, "queue.topic")], reads=True)
LIST_TOPIC_ACTIVITY = Method(monitoring_pb2.ListTopicActivityRequest, monitoring_pb2.ListTopicActivityResponse,
    _SIGNED_IN, reads=True, filters={"topics": {"topic": TOPIC}})
LIST_GROUP_ACTIVITY = Method(monitoring_pb2.ListGroupActivityRequest, monitoring_pb2.ListGroupActivityResponse,
    _SIGNED_IN, reads=True, filters={"groups": {"group": GROUP}, "groups[].topics": {ITSELF: TOPIC}})
LIST_QUEUE_ACTIVITY = Method(monitoring_pb2.ListQueueActivityRequest, monitoring_pb2.ListQueueActivityResponse,
    _SIGNED_IN, reads=True, filters={"queues": {"group": GROUP, "topic": TOPIC}})
EXPLAIN = Method(monitoring_pb2.ExplainRequest, monitoring_pb2.ExplainResponse,
    [Need(DESCRIBE, CLUSTER, unless=Exemption.NAMES_A_RESOURCE), _topic(DESCRIBE, "partition.topic"),
    Need(DESCRIBE, GROUP, "group", UnknownGroup), Need(DESCRIBE, GROUP, "queue.group", UnknownQueueGroup),
    _topic(DESCRIBE, "queue.topic")], reads=True)
TRACE_RECORD = Method(monitoring_pb2.TraceRecordRequest, monitoring_pb2.TraceRecordResponse,
    [_topic(READ)], reads=True, filters={"events": {"group": GROUP}})
SEARCH_RECORDS = Method(monitoring_pb2.SearchRecordsRequest, monitoring_pb2.SearchRecordsResponse,
    [_topic(READ)], reads=True)
SCAN_PARTITION = Method(monitoring_pb2.ScanPartitionRequest, monitoring_pb2.ScanPartitionResponse,
    [_topic(READ, "search.topic")], reads=True)
# It searches each topic as the caller.
FIND_KEY = Method(monitoring_pb2.FindKeyRequest, monitoring_pb2.FindKeyResponse, _SIGNED_IN, reads=True)
LIST_CONCERNS = Method(monitoring_pb2.ListConcernsRequest, monitoring_pb2.ListConcernsResponse,
    _SEE_CLUSTER, reads=True)
COUNT_DEAD_LETTERS = Method(monitoring_pb2.CountDeadLettersRequest, monitoring_pb2.CountDeadLettersResponse,
    _WORK, reads=True)
LIST_MESSAGES = Method(monitoring_pb2.ListMessagesRequest, monitoring_pb2.ListMessagesResponse, _WORK, reads=True)
DESCRIBE_SETTINGS = Method(monitoring_pb2.DescribeSettingsRequest, monitoring_pb2.DescribeSettingsResponse,
    [Need(DESCRIBE, GROUP, "group", UnknownQueueGroup), _topic(DESCRIBE)], reads=True)

# -- Transactions ------------------------------------------------------------------------------------------------------

# A transactional id belongs to its user, like a producer id.
BEGIN_TRANSACTION = Method(transactions_pb2.BeginTransactionRequest, transactions_pb2.BeginTransactionResponse,
    _SIGNED_IN)
END_TRANSACTION = Method(transactions_pb2.EndTransactionRequest, transactions_pb2.EndTransactionResponse, _SIGNED_IN)
ENLIST = Method(transactions_pb2.EnlistRequest, transactions_pb2.EnlistResponse,
    [_topic(WRITE, "partitions[].topic"), Need(READ, GROUP, "groups[]")])
LIST_TRANSACTIONS = Method(transactions_pb2.ListTransactionsRequest, transactions_pb2.ListTransactionsResponse,
    _SEE_CLUSTER, reads=True)
DESCRIBE_TRANSACTION = Method(transactions_pb2.DescribeTransactionRequest, transactions_pb2.DescribeTransactionResponse,
    _SEE_CLUSTER, reads=True)
ABORT_TRANSACTION = Method(transactions_pb2.AbortTransactionRequest, transactions_pb2.AbortTransactionResponse,
    _OPERATE)

# -- Plans -------------------------------------------------------------------------------------------------------------

# It also needs what the calls of the plan need.
MAKE_PLAN = Method(plans_pb2.MakePlanRequest, plans_pb2.MakePlanResponse, _SIGNED_IN, reads=True)
APPLY_PLAN = Method(plans_pb2.ApplyPlanRequest, plans_pb2.ApplyPlanResponse, _SIGNED_IN)

# -- Connections -------------------------------------------------------------------------------------------------------

# It omits the consumers that the caller may not describe.
LIST_CONNECTIONS = Method(connections_pb2.ListConnectionsRequest, connections_pb2.ListConnectionsResponse,
    _SEE_CLUSTER, reads=True)
CLOSE_CONNECTION = Method(connections_pb2.CloseConnectionRequest, connections_pb2.CloseConnectionResponse,
    _OPERATE, free=True)

# -- Mirrors -----------------------------------------------------------------------------------------------------------

# WRITE alone is not enough: a mirrored topic is read-only for its producers.
APPEND_MIRRORED = Method(mirrors_pb2.AppendMirroredRequest, mirrors_pb2.AppendMirroredResponse,
    [_topic(WRITE), _topic(ALTER)], frequent=True, produces=True, extra_bytes=_MIRROR_BYTES)
REPORT_SOURCE = Method(mirrors_pb2.ReportSourceRequest, mirrors_pb2.ReportSourceResponse,
    [_topic(WRITE), _topic(ALTER), Need(ALTER, GROUP, "queue_positions[].group", UnknownQueueGroup),
    _SKIP], frequent=True)
LIST_QUEUE_PAGES = Method(mirrored_queues_pb2.ListQueuePagesRequest, mirrored_queues_pb2.ListQueuePagesResponse,
    [Need(DESCRIBE, GROUP, "group", UnknownQueueGroup), _topic(DESCRIBE)], reads=True)
READ_QUEUE_RANGE = Method(mirrored_queues_pb2.ReadQueueRangeRequest, mirrored_queues_pb2.ReadQueueRangeResponse,
    _WORK, reads=True)
BEGIN_QUEUE_COPY = Method(mirrored_queues_pb2.BeginQueueCopyRequest, mirrored_queues_pb2.BeginQueueCopyResponse,
    _COPY_QUEUE, frequent=True)
WRITE_QUEUE_RANGE = Method(mirrored_queues_pb2.WriteQueueRangeRequest, mirrored_queues_pb2.WriteQueueRangeResponse,
    _COPY_QUEUE, frequent=True)
DESCRIBE_MIRROR = Method(mirrors_pb2.DescribeMirrorRequest, mirrors_pb2.DescribeMirrorResponse,
    [_topic(DESCRIBE)], reads=True)
FENCE_MIRROR = Method(mirrors_pb2.FenceMirrorRequest, mirrors_pb2.FenceMirrorResponse, [_topic(ALTER)])
PROMOTE_TOPIC = Method(mirrors_pb2.PromoteTopicRequest, mirrors_pb2.PromoteTopicResponse, [_topic(ALTER)])
DESCRIBE_LINEAGE = Method(mirrors_pb2.DescribeLineageRequest, mirrors_pb2.DescribeLineageResponse,
    [_topic(DESCRIBE)], reads=True)
# A mirror's reports can then make the topic's queues skip messages.
DEMOTE_TOPIC = Method(mirrors_pb2.DemoteTopicRequest, mirrors_pb2.DemoteTopicResponse, [_topic(ALTER), _topic(DELETE)])
DEMOTE_PARTITION = Method(mirrors_pb2.DemotePartitionRequest, mirrors_pb2.DemotePartitionResponse, [_topic(ALTER)])
REPLACE_TOPIC = Method(mirrors_pb2.ReplaceTopicRequest, mirrors_pb2.ReplaceTopicResponse,
    [_topic(ALTER), _topic(DELETE), _topic(CREATE)])
VERIFY_SEALS = Method(mirrors_pb2.VerifySealsRequest, mirrors_pb2.VerifySealsResponse,
    [_topic(READ)], reads=True, extra_bytes=_MIRROR_BYTES)
SIGN_RECORDS = Method(mirrors_pb2.SignRecordsRequest, mirrors_pb2.SignRecordsResponse,
    _ADMINISTER, reads=True, frequent=True, extra_bytes=_MIRROR_BYTES)

# fmt: on

BY_PATH: Mapping[str, AnyRpc] = {rpc.path: rpc for rpc in tuple(globals().values()) if isinstance(rpc, Rpc)}
"""All methods, by their names on the wire."""
