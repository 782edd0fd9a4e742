"""The leader's end of queue links. Only nodes reach it, and their requests have a node's permissions."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from raftmq.common import grpc_status
from raftmq.common.auth.principals import NODE
from raftmq.common.ids import NodeId
from raftmq.common.rpc import READ_BYTES_DEFAULT
from raftmq.core.metadata.image import TopicRecord
from raftmq.core.partition.queues.commands import SettleKind, Status
from raftmq.core.records.batch import check_batch
from raftmq.errors import RaftmqError
from raftmq.internal.v1.queue_links_pb2 import LinkAppend, LinkCredit, LinkRequest, LinkRequests, LinkResponses
from raftmq.node.broker.dispatch.checked_append import ANY_SIZE, CheckedAppend
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.routing import may_route_again
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.broker.queue_links.frames import FrameWriter
from raftmq.node.broker.queue_links.lingering_acks import LINGER_MAX_MS, LingeringAcks
from raftmq.node.broker.queues.receive import add_deliveries, common_partition, lease_ms_of, unpack_tokens
from raftmq.node.io_interfaces import Duplex
from raftmq.node.partition.leader.append import Ack, Acks
from raftmq.node.queues.deliveries import cached_deliveries
from raftmq.node.queues.group_calls import GroupCalls
from raftmq.node.queues.request_types import ReceiveRequest, SettleRequest
from raftmq.node.queues.subscription import Credit, State, Subscription
from raftmq.node.scheduling.scheduler import Flow, WorkClass
from raftmq.v1 import queue_pb2


class LinkServer:
    """Serves the links of all nodes. `flow_of` returns the flow of a user's connection to another node."""

    def __init__(self, view: MetadataView, dispatcher: CallDispatcher, flow_of: Callable[[str, str], Flow]) -> None:
        self.view = view
        self.dispatcher = dispatcher
        self.flow_of = flow_of
        self.lingering_acks = LingeringAcks(dispatcher.scheduler, view.queues.clock.tick)
        self._duplexes: dict[NodeId, Duplex] = {}

    def accept(self, node: NodeId, duplex: Duplex) -> ServedLink:
        """Serve a new link. The node has given up its earlier one, even if that has not been noticed here."""
        self.close_link(node)
        self._duplexes[node] = duplex
        return ServedLink(self, duplex)

    def close_link(self, node: NodeId) -> None:
        """End the subscriptions of `node`, whose messages would reach no consumer before their leases expire."""
        if (duplex := self._duplexes.pop(node, None)) is not None:
            duplex.close()

    def find_group(self, topic: TopicRecord, partition: int | None, name: str) -> GroupCalls | None:
        """Return a queue group if this node can serve it in that partition now."""
        record = self.view.controller.queue_groups.find_group(topic.name, name)
        if record is None or partition is None or partition >= len(topic.partitions) or topic.mirror_source:
            return None
        return self.view.queues.serving(topic.partitions[partition].group, record)


class ServedLink:
    """Each request is handled in the flow of its client, so a link gives no client more than its share."""

    def __init__(self, server: LinkServer, duplex: Duplex) -> None:
        self.writer = FrameWriter(duplex, LinkResponses)
        self.pushers: dict[int, _Pusher] = {}
        self.readers = server.dispatcher.readers
        self._server = server

    def on_message(self, message: bytes) -> None:
        flow_of = self._server.flow_of
        for request in LinkRequests.FromString(message).requests:
            kind = request.WhichOneof("request")
            if kind == "append":
                flow = flow_of(request.flow_user, request.flow_connection)
                flow.call(partial(self._append, request.id, request.append))
            elif kind == "ack":
                flow = flow_of(request.flow_user, request.flow_connection)
                flow.call(partial(self._acknowledge, request.id, request.ack), WorkClass.RELEASING)
            elif kind == "subscribe":
                self._subscribe(request)
            elif kind is None:
                self._answer_probe(request.id)
            elif (pusher := self.pushers.get(request.id)) is None:
                pass  # The subscription has ended, and its last response is on the way.
            elif kind == "credit":
                pusher.flow.call(partial(pusher.add_credit, request.credit))
            else:
                pusher.cancel()

    def on_closed(self) -> None:
        for pusher in list(self.pushers.values()):
            pusher.cancel()

    def decline(self, number: int) -> None:
        self.writer.frame().responses.add(id=number, declined=True)

    def _answer_probe(self, number: int) -> None:
        """Also end the idle subscriptions whose topic has changed, which no event may have told them."""
        self.decline(number)
        for pusher in list(self.pushers.values()):
            pusher.cancel_unless_served()

    def _append(self, number: int, request: LinkAppend) -> None:
        done = partial(self._on_appended, number)
        try:
            batch = check_batch(request.batch, max_batch_bytes=ANY_SIZE)
            append = CheckedAppend(
                request.topic, request.partition, batch, Acks.ALL, request.timeout_ms, request.topic_id
            )
            if not self._server.dispatcher.begin_append(append, NODE, done):
                self.decline(number)
        except RaftmqError as error:
            done(error)

    def _on_appended(self, number: int, result: Ack | RaftmqError) -> None:
        if not isinstance(result, RaftmqError):
            self.writer.frame().responses.add(id=number, appended=True)
        elif may_route_again(result, reads=False):
            self.decline(number)
        else:
            self.writer.frame().responses.add(id=number, error=grpc_status.to_message(result))

    def _acknowledge(self, number: int, request: queue_pb2.AckRequest) -> None:
        server = self._server
        topic = server.view.image.topics.get(request.topic)
        group = None if topic is None else server.find_group(topic, common_partition(request.tokens), request.group)
        if group is None:
            self.decline(number)
            return
        acks = SettleRequest(unpack_tokens(request.tokens), SettleKind.ACK, 0)
        if group.begin_acks(acks, LINGER_MAX_MS, partial(self._on_acknowledged, number)):
            server.lingering_acks.watch(group.leader.outputs)

    def _on_acknowledged(self, number: int, statuses: list[Status] | None) -> None:
        if statuses is None:
            self.decline(number)
        else:
            self.writer.frame().responses.add(id=number, late_acks=statuses.count(Status.LEASE_EXPIRED))

    def _subscribe(self, request: LinkRequest) -> None:
        server = self._server
        receive = request.subscribe.receive
        topic = server.view.image.topics.get(receive.topic)
        # A subscription would not notice the messages of a partition that its consumer does not know yet.
        is_known = topic is not None and topic.topic_id == receive.topic_id and len(topic.partitions) == 1
        if topic is None or not is_known or (group := server.find_group(topic, 0, receive.group)) is None:
            self.decline(request.id)
        else:
            flow = server.flow_of(request.flow_user, request.flow_connection)
            self.pushers[request.id] = _Pusher(self, request, group, flow, partial(self._is_unchanged, topic))

    def _is_unchanged(self, topic: TopicRecord) -> bool:
        """Return whether `topic` still has a single partition, and is not a mirror's destination."""
        now = self._server.view.image.topics.get(topic.name)
        return now is not None and len(now.partitions) == 1 and not now.mirror_source


class _Pusher:
    """Drives a subscription, and sends its leases.

    It sends a lease only if that needs no read and no memory beyond the subscription's credit in bytes. Any other lease
    ends the subscription, and is collected by a Receive call, which can wait for both.
    """

    def __init__(
        self, link: ServedLink, request: LinkRequest, group: GroupCalls, flow: Flow, may_go_on: Callable[[], bool]
    ) -> None:
        receive = request.subscribe.receive
        self.flow = flow
        self._link = link
        self._id = request.id
        self._topic = receive.topic
        self._group = group
        self._may_go_on = may_go_on
        self._bytes_left = 0
        template = ReceiveRequest(
            receive.worker,
            0,
            READ_BYTES_DEFAULT,
            lease_ms_of(receive, group.leader.record.settings.lease_ms),
            attempt_id=receive.attempt_id,
            wants_grace=receive.lease_grace,
        )
        wake = partial(flow.call, self._push)
        self._subscription = Subscription(group.leader, template, request.subscribe.first_lease, wake)
        link.readers.note_reader_joined(self._topic)

    def add_credit(self, credit: LinkCredit) -> None:
        if self._subscription.state is State.NO_CREDIT:
            self.cancel_unless_served()
        self._bytes_left += credit.bytes
        self._subscription.add_credit(Credit(credit.messages, credit.worker_weight or 1, credit.worker_priority))

    def cancel(self) -> None:
        self._end(has_left_a_lease=self._subscription.cancel())

    def cancel_unless_served(self) -> None:
        if not self._is_served():
            self.cancel()

    def _is_served(self) -> bool:
        """Return whether the leadership and the topic still allow this subscription."""
        return not self._group.leader.is_closed and self._may_go_on()

    def _push(self) -> None:
        subscription = self._subscription
        if subscription.state is State.ENDED:
            return
        if (leased := subscription.take()) is None or not self._is_served():
            self.cancel()
            return
        writer = self._link.writer
        deliveries = writer.has_room and cached_deliveries(self._group.driver.records, leased.granted, self._bytes_left)
        if not deliveries:
            subscription.leave_lease()
            self._end(has_left_a_lease=True)
            return
        pushed = writer.frame().responses.add(id=self._id).pushed
        pushed.ready = self._group.leader.ready
        add_deliveries(pushed, 0, leased.secret, deliveries)
        size = pushed.ByteSize()
        writer.frame(size)
        self._bytes_left -= size
        subscription.advance(len(deliveries))

    def _end(self, *, has_left_a_lease: bool) -> None:
        if has_left_a_lease:
            self._link.writer.frame().responses.add(id=self._id, lease_waits=True)
        else:
            self._link.decline(self._id)
        del self._link.pushers[self._id]
        self._link.readers.note_reader_left(self._topic)
