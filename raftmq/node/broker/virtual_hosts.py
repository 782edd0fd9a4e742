"""The methods of the Admin service that create, alter, list and delete AMQP virtual hosts."""

from __future__ import annotations

from collections import Counter

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import Resource
from raftmq.common.auth.principals import Caller
from raftmq.common.virtual_hosts import VirtualHost, prefix_of
from raftmq.core.metadata import virtual_hosts
from raftmq.core.metadata.virtual_host_deletion import delete_virtual_host
from raftmq.core.records.state_machine import TopicKind
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.method_table import MethodHandler, controller_handler, unary
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.v1 import admin_pb2


class VirtualHostMethods:
    def __init__(self, view: MetadataView, dispatcher: CallDispatcher) -> None:
        self._view = view
        self._dispatcher = dispatcher

    def entries(self) -> list[MethodHandler]:
        return [
            controller_handler(rpc_methods.CREATE_VIRTUAL_HOST, self.create, name="virtual host"),
            controller_handler(rpc_methods.ALTER_VIRTUAL_HOST, self.alter, name="virtual host"),
            controller_handler(rpc_methods.DELETE_VIRTUAL_HOST, self.delete, name="virtual host"),
            unary(rpc_methods.LIST_VIRTUAL_HOSTS, self.list),
        ]

    async def create(
        self, request: admin_pb2.CreateVirtualHostRequest, context: CallContext
    ) -> admin_pb2.CreateVirtualHostResponse:
        await self._view.decide(lambda image: virtual_hosts.create(image, request.name), context)
        return admin_pb2.CreateVirtualHostResponse(header=self._view.controller_header())

    async def alter(
        self, request: admin_pb2.AlterVirtualHostRequest, context: CallContext
    ) -> admin_pb2.AlterVirtualHostResponse:
        await self._view.decide(
            lambda image: virtual_hosts.alter(image, request.name, request.default_queue_type), context
        )
        return admin_pb2.AlterVirtualHostResponse(header=self._view.controller_header())

    async def delete(
        self, request: admin_pb2.DeleteVirtualHostRequest, context: CallContext
    ) -> admin_pb2.DeleteVirtualHostResponse:
        await self._view.decide(lambda image: delete_virtual_host(image, request.name, force=request.force), context)
        return admin_pb2.DeleteVirtualHostResponse(header=self._view.controller_header())

    async def list(
        self, _request: admin_pb2.ListVirtualHostsRequest, context: CallContext
    ) -> admin_pb2.ListVirtualHostsResponse:
        await self._view.catch_up(context)
        image = self._view.image
        sees = self._dispatcher.visibility_filter(context.caller)
        topics = Counter(
            prefix_of(name)
            for name, topic in image.topics.items()
            if topic.kind is TopicKind.RECORDS and sees(Resource.TOPIC, name)
        )
        exchanges = Counter(prefix_of(name) for name in image.exchanges if sees(Resource.EXCHANGE, name))
        listed = [
            admin_pb2.VirtualHost(
                name=vhost.name,
                prefix=vhost.prefix,
                topics=topics[vhost.prefix],
                exchanges=exchanges[vhost.prefix],
                default_queue_type=virtual_hosts.default_queue_type(image, vhost),
            )
            for vhost in virtual_hosts.list_virtual_hosts(image)
            if sees(Resource.CLUSTER, "") or self._may_use(context.caller, vhost)
        ]
        return admin_pb2.ListVirtualHostsResponse(header=self._view.controller_header(), virtual_hosts=listed)

    def _may_use(self, caller: Caller, vhost: VirtualHost) -> bool:
        authorizer = self._dispatcher.authorizer
        return authorizer is None or authorizer.permissions.may_use_vhost(caller, vhost)
