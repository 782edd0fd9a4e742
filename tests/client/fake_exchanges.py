"""Exchanges of the fake cluster: decided and routed by the real, pure code, appended to the fake partitions."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from raftmq.common import grpc_status
from raftmq.common.ids import LogIndex
from raftmq.core.exchanges import Router
from raftmq.core.metadata import exchanges as decisions
from raftmq.core.metadata.events import TopicCreated
from raftmq.core.metadata.image import MetadataImage, TopicRecord
from raftmq.core.records.batch import make_batch
from raftmq.errors import NotReady, RaftmqError, Unroutable
from raftmq.node.broker import exchanges as real
from raftmq.settings import TopicSettings
from raftmq.v1 import exchanges_pb2, exchanges_pb2_grpc, types_pb2
from tests.client.fake_service import FakeService, served

if TYPE_CHECKING:
    from tests.client.fake_broker import FakeCluster


class FakeExchangeState:
    """The image that all fake nodes share."""

    def __init__(self) -> None:
        self.image = MetadataImage()
        self.rejections: dict[str, list[RaftmqError]] = {}
        """By topic: what the next publishes to it end in."""

    def decide(self, cluster: FakeCluster, decide: Any) -> MetadataImage:
        topics = {name: TopicRecord(1, name, 2, (), TopicSettings(1, 1024)) for name in cluster.topics}
        image = replace(self.image, topics=topics)
        decided = decide(image)
        for event in decided:
            assert not isinstance(event, TopicCreated)
            image = image.replay(event)
        self.image = image.at(LogIndex(image.version + bool(decided)))
        return self.image


class FakeExchanges(FakeService, exchanges_pb2_grpc.ExchangesServicer):
    def _decided(self, name: str, answer: Any, decide: Any) -> Any:
        image = self._cluster.exchanges.decide(self._cluster, decide)
        made = answer(metadata_version=image.version)
        known = image.exchanges.get(name)
        if known is not None and hasattr(made, "exchange"):
            made.exchange.CopyFrom(real._info(known))
        return made

    @served
    async def DeclareExchange(self, request: Any) -> Any:
        def decide(image: MetadataImage) -> Any:
            wish = decisions.ExchangeDeclared(request.name, real._kind_of(request), request.alternate_exchange)
            return decisions.declare_exchange(image, wish)

        return self._decided(request.name, exchanges_pb2.DeclareExchangeResponse, decide)

    @served
    async def DeleteExchange(self, request: Any) -> Any:
        return self._decided(
            request.name, exchanges_pb2.DeleteExchangeResponse,
            lambda image: decisions.delete_exchange(image, request.name, force=request.force),
        )  # fmt: skip

    @served
    async def Bind(self, request: Any) -> Any:
        return self._decided(
            request.exchange, exchanges_pb2.BindResponse,
            lambda image: decisions.bind(image, request.exchange, real._binding_of(request.binding)),
        )  # fmt: skip

    @served
    async def Unbind(self, request: Any) -> Any:
        return self._decided(
            request.exchange, exchanges_pb2.UnbindResponse,
            lambda image: decisions.unbind(image, request.exchange, real._binding_of(request.binding)),
        )  # fmt: skip

    @served
    async def ListExchanges(self, _request: Any) -> Any:
        known = sorted(self._cluster.exchanges.image.exchanges.items())
        return exchanges_pb2.ListExchangesResponse(exchanges=[real._info(one) for _, one in known])

    def _route(self, request: Any) -> Any:
        image = self._cluster.exchanges.image
        if request.min_metadata_version > image.version:
            raise NotReady("behind", field="min_metadata_version")
        headers = [(header.name, header.value) for header in request.headers]
        return Router(image.exchanges).route(request.exchange, request.routing_key, headers)

    @served
    async def TraceRoute(self, request: Any) -> Any:
        route = self._route(request)
        return exchanges_pb2.TraceRouteResponse(topics=route.topics, steps=real._steps(route.steps))

    @served
    async def Publish(self, request: Any) -> Any:
        route = self._route(request)
        if request.mandatory and not route.topics:
            raise Unroutable("nothing fits")
        answer = exchanges_pb2.PublishResponse()
        for topic in route.topics:
            self._append(answer.results.add(topic=topic), request)
        return answer

    def _append(self, result: Any, request: Any) -> None:
        rejections = self._cluster.exchanges.rejections.get(result.topic)
        if rejections:
            result.error.CopyFrom(grpc_status.to_message(rejections.pop(0)))
            return
        partition = self._cluster.partition(result.topic, 0)
        offset, duplicate = partition.append(make_batch(request.records, message_id=request.message_id))
        result.partitions.add().receipt.CopyFrom(
            types_pb2.Receipt(topic=result.topic, base_offset=offset, count=len(request.records), duplicate=duplicate)
        )
