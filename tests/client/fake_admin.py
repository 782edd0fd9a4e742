"""The service Admin of the fake cluster: topics, their records, quotas."""

from __future__ import annotations

from raftmq.common import grpc_status
from raftmq.errors import AlreadyExists, UnknownTopic
from raftmq.v1 import admin_pb2, admin_pb2_grpc
from tests.client.fake_service import FakeService, served


class FakeAdmin(FakeService, admin_pb2_grpc.AdminServicer):
    @served
    async def CreateTopic(self, request: admin_pb2.CreateTopicRequest) -> admin_pb2.CreateTopicResponse:
        if request.name in self._cluster.topics:
            raise AlreadyExists(f"topic {request.name} exists", field="name")
        self._cluster.create(request.name, request.partitions or 1)
        self._cluster.policies[request.name] = request.cleanup_policy
        return admin_pb2.CreateTopicResponse(topic=self._cluster.topic_info(request.name))

    @served
    async def CreateTopics(self, request: admin_pb2.CreateTopicsRequest) -> admin_pb2.CreateTopicsResponse:
        response = admin_pb2.CreateTopicsResponse()
        for topic in request.topics:
            if topic.name in self._cluster.topics:
                response.results.add(
                    error=grpc_status.to_message(AlreadyExists(f"topic {topic.name} exists", field="name"))
                )
            else:
                self._cluster.create(topic.name, topic.partitions or 1)
                response.results.add(topic=self._cluster.topic_info(topic.name))
        return response

    @served
    async def AlterTopic(self, request: admin_pb2.AlterTopicRequest) -> admin_pb2.AlterTopicResponse:
        if request.name not in self._cluster.topics:
            raise UnknownTopic(f"no topic {request.name}", field="name")
        if request.HasField("partitions") and not request.validate_only:
            self._cluster.grow(request.name, request.partitions)
        if request.HasField("cleanup_policy"):
            self._cluster.policies[request.name] = request.cleanup_policy
        topic = self._cluster.topic_info(request.name)
        topic.version = request.expected_version + 1
        if request.HasField("retention_bytes"):
            topic.retention_bytes = request.retention_bytes
        return admin_pb2.AlterTopicResponse(topic=topic)

    @served
    async def SetQuota(self, request: admin_pb2.SetQuotaRequest) -> admin_pb2.SetQuotaResponse:
        quota = admin_pb2.Quota()
        quota.CopyFrom(request.quota)
        self._cluster.quotas[quota.client_id] = quota
        return admin_pb2.SetQuotaResponse()

    @served
    async def DeleteQuota(self, request: admin_pb2.DeleteQuotaRequest) -> admin_pb2.DeleteQuotaResponse:
        del self._cluster.quotas[request.client_id]
        return admin_pb2.DeleteQuotaResponse()

    @served
    async def ListQuotas(self, _request: admin_pb2.ListQuotasRequest) -> admin_pb2.ListQuotasResponse:
        quotas = [quota for _, quota in sorted(self._cluster.quotas.items())]
        return admin_pb2.ListQuotasResponse(quotas=quotas)

    @served
    async def DeleteTopic(self, request: admin_pb2.DeleteTopicRequest) -> admin_pb2.DeleteTopicResponse:
        if self._cluster.topics.pop(request.name, None) is None:
            raise UnknownTopic(f"no topic {request.name}", field="name")
        self._cluster.version += 1
        return admin_pb2.DeleteTopicResponse()

    @served
    async def DeleteRecords(self, request: admin_pb2.DeleteRecordsRequest) -> admin_pb2.DeleteRecordsResponse:
        self._cluster.kept_from[request.topic, request.partition] = request.before_offset
        return admin_pb2.DeleteRecordsResponse(log_start_offset=request.before_offset)

    @served
    async def ListTopics(self, request: admin_pb2.ListTopicsRequest) -> admin_pb2.ListTopicsResponse:
        topics = [self._cluster.topic_info(name) for name in self._cluster.topics]
        return admin_pb2.ListTopicsResponse(topics=topics)

    @served
    async def DescribeTopic(self, request: admin_pb2.DescribeTopicRequest) -> admin_pb2.DescribeTopicResponse:
        self._cluster.partition(request.name, 0)
        return admin_pb2.DescribeTopicResponse(topic=self._cluster.topic_info(request.name))
