"""Typed names of the broker's methods, for code that calls them inside the node.

Each constant carries the request and response types of one method of ``raftmq.v1``, so that mypy reports a request that
does not fit its method, or a field that the response does not have. Add a constant when you first call a method;
``tests/node/broker/test_rpc_methods.py`` compares them all with the protobuf descriptors.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Generic, TypeVar

from google.protobuf.message import Message

if TYPE_CHECKING:
    from raftmq.v1.access_pb2 import (
        AlterScramCredentialsRequest,
        AlterScramCredentialsResponse,
        ListUsersRequest,
        ListUsersResponse,
        LogoutRequest,
        LogoutResponse,
        SetUserRequest,
        SetUserResponse,
    )
    from raftmq.v1.admin_pb2 import (
        AlterTopicRequest,
        AlterTopicResponse,
        AlterVirtualHostRequest,
        AlterVirtualHostResponse,
        CreateTopicRequest,
        CreateTopicResponse,
        CreateVirtualHostRequest,
        CreateVirtualHostResponse,
        DeletePolicyRequest,
        DeletePolicyResponse,
        DeleteQuotaRequest,
        DeleteQuotaResponse,
        DeleteRecordsRequest,
        DeleteRecordsResponse,
        DeleteTopicRequest,
        DeleteTopicResponse,
        DescribeTopicRequest,
        DescribeTopicResponse,
        ListPoliciesRequest,
        ListPoliciesResponse,
        ListQuotasRequest,
        ListQuotasResponse,
        ListTopicsRequest,
        ListTopicsResponse,
        ListVirtualHostsRequest,
        ListVirtualHostsResponse,
        SetPolicyRequest,
        SetPolicyResponse,
        SetQuotaRequest,
        SetQuotaResponse,
    )
    from raftmq.v1.broker_pb2 import (
        DescribeProducersRequest,
        DescribeProducersResponse,
        FetchRequest,
        FetchResponse,
        GetMetadataRequest,
        GetMetadataResponse,
        InitProducerRequest,
        InitProducerResponse,
        ListOffsetsRequest,
        ListOffsetsResponse,
        ProduceRequest,
        ProduceResponse,
    )
    from raftmq.v1.cluster_pb2 import (
        AddNodeRequest,
        AddNodeResponse,
        BalanceRequest,
        BalanceResponse,
        CancelOperationRequest,
        CancelOperationResponse,
        DescribeClusterRequest,
        DescribeClusterResponse,
        DrainNodeRequest,
        DrainNodeResponse,
        GetOperationRequest,
        GetOperationResponse,
        ListReplicasRequest,
        ListReplicasResponse,
        MoveReplicaRequest,
        MoveReplicaResponse,
        TransferLeaderRequest,
        TransferLeaderResponse,
    )
    from raftmq.v1.connections_pb2 import ListConnectionsRequest, ListConnectionsResponse
    from raftmq.v1.exchanges_pb2 import (
        BindRequest,
        BindResponse,
        DeclareExchangeRequest,
        DeclareExchangeResponse,
        DeleteExchangeRequest,
        DeleteExchangeResponse,
        ListExchangesRequest,
        ListExchangesResponse,
        PublishRequest,
        PublishResponse,
        TraceRouteRequest,
        TraceRouteResponse,
        UnbindRequest,
        UnbindResponse,
    )
    from raftmq.v1.groups_pb2 import (
        CommitOffsetsRequest,
        CommitOffsetsResponse,
        DeleteConsumerGroupRequest,
        DeleteConsumerGroupResponse,
        DeleteOffsetsRequest,
        DeleteOffsetsResponse,
        DescribeConsumerGroupRequest,
        DescribeConsumerGroupResponse,
        FetchOffsetsRequest,
        FetchOffsetsResponse,
        HeartbeatRequest,
        HeartbeatResponse,
        ListConsumerGroupsRequest,
        ListConsumerGroupsResponse,
        ResetOffsetsRequest,
        ResetOffsetsResponse,
    )
    from raftmq.v1.monitoring_pb2 import (
        CountDeadLettersRequest,
        CountDeadLettersResponse,
        GetHistoryRequest,
        GetHistoryResponse,
        ListQueueActivityRequest,
        ListQueueActivityResponse,
    )
    from raftmq.v1.queue_pb2 import (
        AckRequest,
        AckResponse,
        DeleteGroupRequest,
        DeleteGroupResponse,
        DescribeGroupRequest,
        DescribeGroupResponse,
        DropParkedRequest,
        DropParkedResponse,
        ExtendRequest,
        ExtendResponse,
        ListGroupsRequest,
        ListGroupsResponse,
        ListTemporaryQueuesRequest,
        ListTemporaryQueuesResponse,
        MoveBackRequest,
        MoveBackResponse,
        ParkRequest,
        ParkResponse,
        PurgeRequest,
        PurgeResponse,
        ReceiveRequest,
        ReceiveResponse,
        RedriveRequest,
        RedriveResponse,
        ReleaseRequest,
        ReleaseResponse,
        ResumeGroupRequest,
        ResumeGroupResponse,
        SeekGroupRequest,
        SeekGroupResponse,
        SetGroupRequest,
        SetGroupResponse,
    )
    from raftmq.v1.rules_pb2 import (
        AddRulesRequest,
        AddRulesResponse,
        ListRulesRequest,
        ListRulesResponse,
        RemoveRulesRequest,
        RemoveRulesResponse,
    )
    from raftmq.v1.transactions_pb2 import (
        AbortTransactionRequest,
        AbortTransactionResponse,
        BeginTransactionRequest,
        BeginTransactionResponse,
        DescribeTransactionRequest,
        DescribeTransactionResponse,
        EndTransactionRequest,
        EndTransactionResponse,
        EnlistRequest,
        EnlistResponse,
        ListTransactionsRequest,
        ListTransactionsResponse,
    )

RequestT = TypeVar("RequestT", bound=Message)
ResponseT = TypeVar("ResponseT", bound=Message)


class Rpc(Generic[RequestT, ResponseT]):
    """A unary method of the broker. `name` is its full gRPC name, such as ``/raftmq.v1.Broker/Produce``."""

    __slots__ = ("name",)

    def __init__(self, name: str) -> None:
        self.name = name

    def __repr__(self) -> str:
        return f"Rpc({self.name!r})"


PRODUCE: Rpc[ProduceRequest, ProduceResponse] = Rpc("/raftmq.v1.Broker/Produce")
FETCH: Rpc[FetchRequest, FetchResponse] = Rpc("/raftmq.v1.Broker/Fetch")
LIST_OFFSETS: Rpc[ListOffsetsRequest, ListOffsetsResponse] = Rpc("/raftmq.v1.Broker/ListOffsets")
INIT_PRODUCER: Rpc[InitProducerRequest, InitProducerResponse] = Rpc("/raftmq.v1.Broker/InitProducer")
DESCRIBE_PRODUCERS: Rpc[DescribeProducersRequest, DescribeProducersResponse] = Rpc(
    "/raftmq.v1.Broker/DescribeProducers"
)
GET_METADATA: Rpc[GetMetadataRequest, GetMetadataResponse] = Rpc("/raftmq.v1.Broker/GetMetadata")

CREATE_TOPIC: Rpc[CreateTopicRequest, CreateTopicResponse] = Rpc("/raftmq.v1.Admin/CreateTopic")
ALTER_TOPIC: Rpc[AlterTopicRequest, AlterTopicResponse] = Rpc("/raftmq.v1.Admin/AlterTopic")
DELETE_TOPIC: Rpc[DeleteTopicRequest, DeleteTopicResponse] = Rpc("/raftmq.v1.Admin/DeleteTopic")
LIST_TOPICS: Rpc[ListTopicsRequest, ListTopicsResponse] = Rpc("/raftmq.v1.Admin/ListTopics")
SET_QUOTA: Rpc[SetQuotaRequest, SetQuotaResponse] = Rpc("/raftmq.v1.Admin/SetQuota")
DELETE_QUOTA: Rpc[DeleteQuotaRequest, DeleteQuotaResponse] = Rpc("/raftmq.v1.Admin/DeleteQuota")
LIST_QUOTAS: Rpc[ListQuotasRequest, ListQuotasResponse] = Rpc("/raftmq.v1.Admin/ListQuotas")
DESCRIBE_TOPIC: Rpc[DescribeTopicRequest, DescribeTopicResponse] = Rpc("/raftmq.v1.Admin/DescribeTopic")
DELETE_RECORDS: Rpc[DeleteRecordsRequest, DeleteRecordsResponse] = Rpc("/raftmq.v1.Admin/DeleteRecords")
CREATE_VIRTUAL_HOST: Rpc[CreateVirtualHostRequest, CreateVirtualHostResponse] = Rpc(
    "/raftmq.v1.Admin/CreateVirtualHost"
)
ALTER_VIRTUAL_HOST: Rpc[AlterVirtualHostRequest, AlterVirtualHostResponse] = Rpc("/raftmq.v1.Admin/AlterVirtualHost")
LIST_VIRTUAL_HOSTS: Rpc[ListVirtualHostsRequest, ListVirtualHostsResponse] = Rpc("/raftmq.v1.Admin/ListVirtualHosts")
SET_POLICY: Rpc[SetPolicyRequest, SetPolicyResponse] = Rpc("/raftmq.v1.Admin/SetPolicy")
DELETE_POLICY: Rpc[DeletePolicyRequest, DeletePolicyResponse] = Rpc("/raftmq.v1.Admin/DeletePolicy")
LIST_POLICIES: Rpc[ListPoliciesRequest, ListPoliciesResponse] = Rpc("/raftmq.v1.Admin/ListPolicies")

DESCRIBE_CLUSTER: Rpc[DescribeClusterRequest, DescribeClusterResponse] = Rpc("/raftmq.v1.Cluster/DescribeCluster")
LIST_REPLICAS: Rpc[ListReplicasRequest, ListReplicasResponse] = Rpc("/raftmq.v1.Cluster/ListReplicas")
TRANSFER_LEADER: Rpc[TransferLeaderRequest, TransferLeaderResponse] = Rpc("/raftmq.v1.Cluster/TransferLeader")
ADD_NODE: Rpc[AddNodeRequest, AddNodeResponse] = Rpc("/raftmq.v1.Cluster/AddNode")
DRAIN_NODE: Rpc[DrainNodeRequest, DrainNodeResponse] = Rpc("/raftmq.v1.Cluster/DrainNode")
MOVE_REPLICA: Rpc[MoveReplicaRequest, MoveReplicaResponse] = Rpc("/raftmq.v1.Cluster/MoveReplica")
BALANCE: Rpc[BalanceRequest, BalanceResponse] = Rpc("/raftmq.v1.Cluster/Balance")
GET_OPERATION: Rpc[GetOperationRequest, GetOperationResponse] = Rpc("/raftmq.v1.Cluster/GetOperation")
CANCEL_OPERATION: Rpc[CancelOperationRequest, CancelOperationResponse] = Rpc("/raftmq.v1.Cluster/CancelOperation")

DECLARE_EXCHANGE: Rpc[DeclareExchangeRequest, DeclareExchangeResponse] = Rpc("/raftmq.v1.Exchanges/DeclareExchange")
DELETE_EXCHANGE: Rpc[DeleteExchangeRequest, DeleteExchangeResponse] = Rpc("/raftmq.v1.Exchanges/DeleteExchange")
BIND: Rpc[BindRequest, BindResponse] = Rpc("/raftmq.v1.Exchanges/Bind")
UNBIND: Rpc[UnbindRequest, UnbindResponse] = Rpc("/raftmq.v1.Exchanges/Unbind")
LIST_EXCHANGES: Rpc[ListExchangesRequest, ListExchangesResponse] = Rpc("/raftmq.v1.Exchanges/ListExchanges")
TRACE_ROUTE: Rpc[TraceRouteRequest, TraceRouteResponse] = Rpc("/raftmq.v1.Exchanges/TraceRoute")
PUBLISH: Rpc[PublishRequest, PublishResponse] = Rpc("/raftmq.v1.Exchanges/Publish")

RECEIVE: Rpc[ReceiveRequest, ReceiveResponse] = Rpc("/raftmq.v1.Queue/Receive")
ACK: Rpc[AckRequest, AckResponse] = Rpc("/raftmq.v1.Queue/Ack")
RELEASE: Rpc[ReleaseRequest, ReleaseResponse] = Rpc("/raftmq.v1.Queue/Release")
PARK: Rpc[ParkRequest, ParkResponse] = Rpc("/raftmq.v1.Queue/Park")
EXTEND: Rpc[ExtendRequest, ExtendResponse] = Rpc("/raftmq.v1.Queue/Extend")
SET_GROUP: Rpc[SetGroupRequest, SetGroupResponse] = Rpc("/raftmq.v1.Queue/SetGroup")
DELETE_GROUP: Rpc[DeleteGroupRequest, DeleteGroupResponse] = Rpc("/raftmq.v1.Queue/DeleteGroup")
LIST_GROUPS: Rpc[ListGroupsRequest, ListGroupsResponse] = Rpc("/raftmq.v1.Queue/ListGroups")
LIST_TEMPORARY_QUEUES: Rpc[ListTemporaryQueuesRequest, ListTemporaryQueuesResponse] = Rpc(
    "/raftmq.v1.Queue/ListTemporaryQueues"
)
DESCRIBE_GROUP: Rpc[DescribeGroupRequest, DescribeGroupResponse] = Rpc("/raftmq.v1.Queue/DescribeGroup")
REDRIVE: Rpc[RedriveRequest, RedriveResponse] = Rpc("/raftmq.v1.Queue/Redrive")
DROP_PARKED: Rpc[DropParkedRequest, DropParkedResponse] = Rpc("/raftmq.v1.Queue/DropParked")
MOVE_BACK: Rpc[MoveBackRequest, MoveBackResponse] = Rpc("/raftmq.v1.Queue/MoveBack")
PURGE: Rpc[PurgeRequest, PurgeResponse] = Rpc("/raftmq.v1.Queue/Purge")
SEEK_GROUP: Rpc[SeekGroupRequest, SeekGroupResponse] = Rpc("/raftmq.v1.Queue/SeekGroup")
RESUME_GROUP: Rpc[ResumeGroupRequest, ResumeGroupResponse] = Rpc("/raftmq.v1.Queue/ResumeGroup")

HEARTBEAT: Rpc[HeartbeatRequest, HeartbeatResponse] = Rpc("/raftmq.v1.Groups/Heartbeat")
COMMIT_OFFSETS: Rpc[CommitOffsetsRequest, CommitOffsetsResponse] = Rpc("/raftmq.v1.Groups/CommitOffsets")
FETCH_OFFSETS: Rpc[FetchOffsetsRequest, FetchOffsetsResponse] = Rpc("/raftmq.v1.Groups/FetchOffsets")
LIST_CONSUMER_GROUPS: Rpc[ListConsumerGroupsRequest, ListConsumerGroupsResponse] = Rpc(
    "/raftmq.v1.Groups/ListConsumerGroups"
)
DESCRIBE_CONSUMER_GROUP: Rpc[DescribeConsumerGroupRequest, DescribeConsumerGroupResponse] = Rpc(
    "/raftmq.v1.Groups/DescribeConsumerGroup"
)
RESET_OFFSETS: Rpc[ResetOffsetsRequest, ResetOffsetsResponse] = Rpc("/raftmq.v1.Groups/ResetOffsets")
DELETE_OFFSETS: Rpc[DeleteOffsetsRequest, DeleteOffsetsResponse] = Rpc("/raftmq.v1.Groups/DeleteOffsets")
DELETE_CONSUMER_GROUP: Rpc[DeleteConsumerGroupRequest, DeleteConsumerGroupResponse] = Rpc(
    "/raftmq.v1.Groups/DeleteConsumerGroup"
)

LOGOUT: Rpc[LogoutRequest, LogoutResponse] = Rpc("/raftmq.v1.Access/Logout")
SET_USER: Rpc[SetUserRequest, SetUserResponse] = Rpc("/raftmq.v1.Access/SetUser")
ALTER_SCRAM_CREDENTIALS: Rpc[AlterScramCredentialsRequest, AlterScramCredentialsResponse] = Rpc(
    "/raftmq.v1.Access/AlterScramCredentials"
)
LIST_USERS: Rpc[ListUsersRequest, ListUsersResponse] = Rpc("/raftmq.v1.Access/ListUsers")
ADD_RULES: Rpc[AddRulesRequest, AddRulesResponse] = Rpc("/raftmq.v1.Access/AddRules")
REMOVE_RULES: Rpc[RemoveRulesRequest, RemoveRulesResponse] = Rpc("/raftmq.v1.Access/RemoveRules")
LIST_RULES: Rpc[ListRulesRequest, ListRulesResponse] = Rpc("/raftmq.v1.Access/ListRules")

LIST_CONNECTIONS: Rpc[ListConnectionsRequest, ListConnectionsResponse] = Rpc("/raftmq.v1.Connections/ListConnections")
GET_HISTORY: Rpc[GetHistoryRequest, GetHistoryResponse] = Rpc("/raftmq.v1.Monitoring/GetHistory")
LIST_QUEUE_ACTIVITY: Rpc[ListQueueActivityRequest, ListQueueActivityResponse] = Rpc(
    "/raftmq.v1.Monitoring/ListQueueActivity"
)
COUNT_DEAD_LETTERS: Rpc[CountDeadLettersRequest, CountDeadLettersResponse] = Rpc(
    "/raftmq.v1.Monitoring/CountDeadLetters"
)

BEGIN_TRANSACTION: Rpc[BeginTransactionRequest, BeginTransactionResponse] = Rpc(
    "/raftmq.v1.Transactions/BeginTransaction"
)
END_TRANSACTION: Rpc[EndTransactionRequest, EndTransactionResponse] = Rpc("/raftmq.v1.Transactions/EndTransaction")
ENLIST: Rpc[EnlistRequest, EnlistResponse] = Rpc("/raftmq.v1.Transactions/Enlist")
LIST_TRANSACTIONS: Rpc[ListTransactionsRequest, ListTransactionsResponse] = Rpc(
    "/raftmq.v1.Transactions/ListTransactions"
)
DESCRIBE_TRANSACTION: Rpc[DescribeTransactionRequest, DescribeTransactionResponse] = Rpc(
    "/raftmq.v1.Transactions/DescribeTransaction"
)
ABORT_TRANSACTION: Rpc[AbortTransactionRequest, AbortTransactionResponse] = Rpc(
    "/raftmq.v1.Transactions/AbortTransaction"
)
