"""Every method of the gRPC API."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
import tenacity
from google.protobuf.message_factory import GetMessageClass
from grpc import aio

from raftmq.common import grpc_status
from raftmq.common.auth.scram import ClientExchange, make_verifiers
from raftmq.common.protobuf_conversion import to_fields
from raftmq.common.rpc import full_name, services
from raftmq.core.metadata.feature_gates import CLUSTER_VERSION
from raftmq.errors import Outcome, PreconditionFailed, RaftmqError
from raftmq.v1 import access_pb2, queue_pb2

METHODS = {f"{service.name}.{method.name}": method for service in services() for method in service.methods}
TIMEOUT_S = 60
WAIT = {"seconds": 20}
RECORD = {"key": b"key", "value": b"value"}
SCRAM = "SCRAM-SHA-256"


def _can_retry(error: BaseException) -> bool:
    return isinstance(error, RaftmqError) and error.retriable and error.outcome is Outcome.NOT_APPLIED


class Caller:
    """Calls methods by name, and repeats a call as a client would while its error says so."""

    def __init__(self, channel: aio.Channel) -> None:
        self._channel = channel
        self.used: set[str] = set()

    @tenacity.retry(
        retry=tenacity.retry_if_exception(_can_retry),
        stop=tenacity.stop_after_delay(TIMEOUT_S),
        wait=tenacity.wait_fixed(0.05),
        reraise=True,
    )
    async def __call__(self, method: str, /, **fields: Any) -> Any:
        """Return the response. Of a streaming method, that is the first response to a single request."""
        call = self.stream(method)
        try:
            await call.write(GetMessageClass(METHODS[method].input_type)(**fields))
            if not METHODS[method].client_streaming:
                await call.done_writing()
            return await call.read()
        except aio.AioRpcError as error:
            raise grpc_status.decode(error.code().name, error.details(), tuple(error.trailing_metadata())) from None
        finally:
            call.cancel()

    def stream(self, method: str) -> Any:
        self.used.add(method)
        described = METHODS[method]
        return self._channel.stream_stream(
            full_name(described),
            lambda request: request.SerializeToString(),
            GetMessageClass(described.output_type).FromString,
        )(timeout=TIMEOUT_S)

    async def rejected(self, reason: str, method: str, /, **fields: Any) -> None:
        try:
            await self(method, **fields)
        except RaftmqError as error:
            if error.reason != reason:
                raise
        else:
            raise AssertionError(f"{method} was not rejected with {reason}")


async def walk(address: str, existing_topic: str, down: int) -> set[str]:
    """`existing_topic` has three partitions, and was created before the node `down` was killed."""
    async with aio.insecure_channel(address) as channel:
        call = Caller(channel)
        await _topics(call)
        for topic in ("grpc", existing_topic):
            await _log(call, topic)
            await _queues(call, topic)
            await _consumer_groups(call, topic)
            await _transactions(call, topic)
            await _exchanges(call, topic)
        await _mirrors(call)
        await _access(call)
        await _cluster(call, existing_topic, down)
        await _backup(call)
        await call("Admin.DeleteRecords", topic="grpc", partition=0, before_offset=1)
        await call("Admin.DeleteTopic", name="grpc")
        return call.used


async def _topics(call: Caller) -> None:
    await call("Admin.CreateTopic", name="grpc", partitions=2)
    assert len((await call("Admin.AlterTopic", name="grpc", partitions=3)).topic.partitions) == 3
    created = await call("Admin.CreateTopics", topics=[{"name": f"of-{n}", "replication_factor": n} for n in (1, 2, 3)])
    assert [result.topic.name for result in created.results] == ["of-1", "of-2", "of-3"]
    await call("Admin.ListTopics")
    await call("Admin.DescribeTopic", name="grpc", touch=True)
    await call("Admin.CreateVirtualHost", name="staging")
    await call("Admin.AlterVirtualHost", name="staging", default_queue_type="quorum")
    await call("Admin.ListVirtualHosts")
    await call("Admin.DeleteVirtualHost", name="staging")
    await call("Admin.SetPolicy", policy={"name": "short", "pattern": "^of-", "definition": '{"max-length": 9}'})
    await call("Admin.ListPolicies")
    await call("Admin.DeletePolicy", name="short")
    await call("Admin.SetQuota", quota={"client_id": "limited", "requests_per_s": 10})
    await call("Admin.ListQuotas")
    await call("Admin.DeleteQuota", client_id="limited")
    plan = await call("Plans.MakePlan", create_topic={"name": "planned"})
    await call("Plans.ApplyPlan", plan_id=plan.plan.plan_id)


async def _log(call: Caller, topic: str) -> None:
    await call("Broker.GetServerInfo")
    await call("Broker.GetMetadata", topics=[topic])
    await call("Broker.InitProducer")
    for partition in range(3):
        at = {"topic": topic, "partition": partition}
        await call("Broker.Produce", **at, records=[RECORD] * 10)
        assert not (await call("Broker.ProduceStream", produce=at | {"records": [RECORD]})).HasField("error")
        assert (await call("Broker.Fetch", **at, offset=0)).batches
        await call("Broker.Subscribe", subscription=at | {"offset": 0}, records=1, bytes=1_000)
    assert len((await call("Broker.ListOffsets", topic=topic)).partitions) == 3
    await call("Broker.DescribeProducers", topic=topic)


async def _queues(call: Caller, topic: str) -> None:
    queue = {"topic": topic, "group": "workers"}
    await call("Queue.SetGroup", **queue)

    async def token() -> dict[str, Any]:
        received = await call("Queue.Receive", **queue, partition=0, max_messages=1, max_wait=WAIT)
        return queue | {"tokens": [received.messages[0].token]}

    for method in ("Extend", "Ack", "Release", "Retry", "Park", "Park"):
        assert not (await call(f"Queue.{method}", **await token())).failures
    await call("Queue.AckAndPublish", **await token(), records=[RECORD], processed_keys=[b"once"])
    await call("Queue.FindProcessedKeys", **queue, keys=[b"once"])
    work = call.stream("Queue.Work")
    await work.write(queue_pb2.WorkRequest(subscription=queue | {"partition": 1}))
    await work.write(queue_pb2.WorkRequest(credit={"messages": 1, "bytes": 1_000}))
    assert (await work.read()).HasField("messages")
    work.cancel()
    await call("Queue.ListGroups", topic=topic)
    assert len((await call("Queue.DescribeGroup", **queue)).partitions) == 3
    await call("Queue.Peek", **queue, partition=0, state="MESSAGE_STATE_PARKED")
    await _monitoring(call, queue)
    await call("Queue.Redrive", **queue, max_messages=1)
    await call("Queue.DropParked", **queue)
    later = await call("Broker.Produce", topic=topic, partition=2, records=[RECORD | {"deliver_at_ms": 4 * 10**12}])
    await call("Queue.CancelScheduled", **queue, partition=2, offset=later.receipt.base_offset)
    assert not (await call("Queue.ResumeGroup", **queue)).failures
    await call("Queue.SeekGroup", **queue, earliest=True)
    assert (await call("Queue.Purge", **queue)).purged
    await call.rejected(PreconditionFailed.reason, "Queue.MoveBack", **queue)
    await call("Queue.ListTemporaryQueues")
    await call("Queue.DeleteGroup", **queue)


async def _monitoring(call: Caller, queue: dict[str, str]) -> None:
    topic = queue["topic"]
    for method in ("GetOverview", "GetHistory", "ListConcerns", "DescribeSettings"):
        await call(f"Monitoring.{method}")
    for kind in ("Topic", "Group", "Queue"):
        await call(f"Monitoring.List{kind}Activity")
    await call("Monitoring.Explain", queue=queue)
    await call("Monitoring.GetHistory", queue=queue)
    assert (await call("Connections.ListConnections", protocol="grpc")).connections
    await call.rejected("NOT_FOUND", "Connections.CloseConnection", id="99-1-1")
    await call("Monitoring.TraceRecord", topic=topic, partition=0, offset=0)
    assert not (await call("Monitoring.SearchRecords", topic=topic)).silent_partitions
    assert (await call("Monitoring.ScanPartition", search={"topic": topic, "ranges": [{"end": 5}]})).records
    await call("Monitoring.FindKey", key=b"key")
    assert (await call("Monitoring.CountDeadLetters", **queue)).total == 2
    assert len((await call("Monitoring.ListMessages", **queue, state="MESSAGE_STATE_PARKED")).messages) == 2


async def _consumer_groups(call: Caller, topic: str) -> None:
    """There are enough groups for the node that is down to be the preferred coordinator of some."""
    for group in (f"{topic}-{number}" for number in range(6)):
        member = {"group": group, "member_id": "member"}
        member["member_epoch"] = (await call("Groups.Heartbeat", **member, topics=[topic])).member_epoch
        await call("Groups.Poll", **member)
        await call("Groups.Heartbeat", **member, leave=True)
        assert not (await call("Groups.CommitOffsets", group=group, offsets=[{"topic": topic, "offset": 1}])).refused
        assert (await call("Groups.FetchOffsets", group=group)).offsets
        assert group in [listed.group for listed in (await call("Groups.ListConsumerGroups")).groups]
        await call("Groups.DescribeConsumerGroup", group=group)
        await call("Groups.ResetOffsets", group=group, topic={"topic": topic}, earliest=True)
        await call("Groups.DeleteOffsets", group=group, topic={"topic": topic, "partitions": [0]})
        await call("Groups.DeleteConsumerGroup", group=group)


async def _transactions(call: Caller, topic: str) -> None:
    for name in (f"{topic}-{number}" for number in range(4)):
        for commit in (True, False):
            begun = await call("Transactions.BeginTransaction", id=name)
            transaction = {"id": name, "producer_id": begun.producer_id, "producer_epoch": begun.producer_epoch}
            partitions = [{"topic": topic, "partition": partition} for partition in range(3)]
            await call("Transactions.Enlist", transaction=transaction, partitions=partitions)
            assert len((await call("Transactions.DescribeTransaction", id=name)).partitions) == 3
            if commit:
                await call("Transactions.EndTransaction", transaction=transaction, commit=True)
            else:
                assert (await call("Transactions.AbortTransaction", id=name)).was_open
    assert (await call("Transactions.ListTransactions")).transactions


async def _exchanges(call: Caller, topic: str) -> None:
    await call("Exchanges.DeclareExchange", name="events", kind="EXCHANGE_KIND_FANOUT")
    bound = await call("Exchanges.Bind", exchange="events", binding={"topic": topic})
    route = {"exchange": "events", "min_metadata_version": bound.metadata_version}
    assert (await call("Exchanges.TraceRoute", **route)).topics
    (result,) = (await call("Exchanges.Publish", **route, records=[RECORD])).results
    assert not result.HasField("error")
    items = [{"publish": route | {"records": [RECORD], "message_id": name}} for name in "ab"]
    answered = (await call("Exchanges.PublishMany", items=items)).results[0]
    assert [result.HasField("error") for result in answered.published.results] == [False]
    await call("Exchanges.ListExchanges")
    await call("Exchanges.Unbind", exchange="events", binding={"topic": topic})
    await call("Exchanges.DeleteExchange", name="events")


async def _access(call: Caller) -> None:
    verifiers = await asyncio.to_thread(make_verifiers, "correct horse battery")
    await call("Access.SetUser", name="billing", verifiers=map(to_fields, verifiers))
    await call("Access.AlterScramCredentials", name="billing", deleted_mechanisms=["SCRAM-SHA-512"])
    rules = [{"user": "billing", "resource": "RESOURCE_KIND_TOPIC", "name": "grpc", "allow": ["ACCESS_OPERATION_READ"]}]
    await call("Access.AddRules", rules=rules)
    await call("Access.ListRules")
    await call("Access.RemoveRules", rules=rules)
    await call("Access.DisableAcls")
    await call("Access.ListUsers")
    await call("Access.WhoAmI")
    login = call.stream("Access.Login")
    scram = ClientExchange(SCRAM, "billing", "correct horse battery")
    await login.write(access_pb2.LoginRequest(mechanism=SCRAM, data=scram.first_message()))
    await login.write(access_pb2.LoginRequest(data=scram.proof((await login.read()).data)))
    await call("Access.Logout", token=(await login.read()).session.token)
    await call.rejected("PRECONDITION_FAILED", "Access.CreateAccessKey", user="billing")  # it needs TLS
    await call("Access.ListAccessKeys")
    await call.rejected("NOT_FOUND", "Access.DeleteAccessKey", key_id="unknown")
    await call("Access.DeleteUser", name="billing")


async def _cluster(call: Caller, topic: str, down: int) -> None:
    await call("Cluster.DescribeCluster")
    await call("Cluster.ListReplicas")
    await call("Cluster.RaiseClusterVersion", version=CLUSTER_VERSION)
    assert not (await call("Cluster.Recover")).plan_id, "nothing has lost its majority"
    with pytest.raises(PreconditionFailed):  # the node that is down may have a copy
        await call("Cluster.GiveUpLostRecords", topic=topic)
    assert not (await call("Cluster.RestoreLostRecords", topic=topic)).offsets
    first, second = sorted({1, 2, 3} - {down})
    await _transfer_leader(call, topic, {first, second})
    single = (await call("Admin.CreateTopic", name="moving", partitions=1, replication_factor=1)).topic
    (source,) = single.partitions[0].replicas
    move = {"topic": "moving", "from_node_id": source, "to_node_id": first + second - source}
    operation = {"operation_id": (await call("Cluster.MoveReplica", **move)).operation.operation_id}
    while (await call("Cluster.GetOperation", **operation)).operation.moves_left:  # noqa: ASYNC110  it asks the nodes
        await asyncio.sleep(0.05)
    await call("Cluster.ChangeReplicationFactor", topic="moving", replication_factor=1)
    await call("Cluster.ListOperations")
    await call("Cluster.Balance", validate_only=True)
    # These are rejected for reasons that hold with all three nodes up, too. The tests of the controller carry them out
    # in larger clusters while a node is down.
    await call.rejected("UNKNOWN_OPERATION", "Cluster.CancelOperation", operation_id=1_000)
    await call.rejected("ALREADY_EXISTS", "Cluster.AddNode", node_id=first)
    for method in ("DrainNode", "RemoveNode", "RepairNode"):
        await call.rejected("PRECONDITION_FAILED", f"Cluster.{method}", node_id=first)


@tenacity.retry(
    retry=tenacity.retry_if_exception_type(PreconditionFailed),
    stop=tenacity.stop_after_delay(TIMEOUT_S),
    wait=tenacity.wait_fixed(0.05),
    reraise=True,
)
async def _transfer_leader(call: Caller, topic: str, up: set[int]) -> None:
    """Move the leadership of a partition to its follower. Right after an election, that is not known to be in sync."""
    leader = (await call("Admin.DescribeTopic", name=topic)).topic.partitions[0].leader_node_id
    await call("Cluster.TransferLeader", topic=topic, partition=0, to_node_id=min(up - {leader}))


async def _mirrors(call: Caller) -> None:
    await call("Admin.CreateTopic", name="mirrored", partitions=2, mirror_source="another cluster")
    await call("Mirrors.AppendMirrored", topic="mirrored", partition=0, end_offset=5)
    await call("Mirrors.ReportSource", topic="mirrored", partition=0, source_end_offset=7)
    assert (await call("Mirrors.DescribeMirror", topic="mirrored")).partitions[0].end_offset == 5
    queue = {"topic": "mirrored", "partition": 0, "group": "work"}
    await call("Queue.SetGroup", topic="mirrored", group="work")
    await call("Mirrors.ListQueuePages", **queue)
    found = (await call("Mirrors.ReadQueueRange", **queue)).range
    token = (await call("Mirrors.BeginQueueCopy", **queue)).fencing_token
    await call("Mirrors.WriteQueueRange", **queue, fencing_token=token, range=found)
    await call("Mirrors.VerifySeals", topic="mirrored")
    await call("Mirrors.SignRecords")
    await call("Mirrors.FenceMirror", topic="mirrored", partition=0)
    await call("Mirrors.PromoteTopic", topic="mirrored")
    assert (await call("Mirrors.DescribeLineage", topic="mirrored")).promoted_at == [5, 0]
    await call("Mirrors.DemoteTopic", topic="mirrored", mirror_source="pending failback to another cluster", epoch=1)
    await call("Mirrors.DemotePartition", topic="mirrored", partition=0, epoch=1)
    await call("Mirrors.ReplaceTopic", topic="mirrored", mirror_source="another cluster", epoch=1, partitions=1)


async def _backup(call: Caller) -> None:
    for replica in (await call("Cluster.ListReplicas", topics=["of-3"])).replicas:
        end = (await call("Backup.GetLogEnd", group_id=replica.group_id)).last_index
        await call("Backup.ListLogEnds", group_ids=[replica.group_id])
        await call("Backup.ReadLog", group_id=replica.group_id, first_index=1, last_index=end)
        await call("Backup.ReadState", group_id=replica.group_id, min_index=end)
