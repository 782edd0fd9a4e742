"""The Broker service, except for Produce and Fetch: metadata, offsets and producer state."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import deepcopy
from functools import partial
from typing import Any, Self

from raftmq.common import rpc_methods
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import BootCount, Offset, ProducerId
from raftmq.core.metadata.image import PartitionRecord
from raftmq.core.metadata.nodes import PRODUCER_ID_BLOCK
from raftmq.core.partition.producer_state import ProducerState
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.records.batch import PRODUCER_EPOCH_MAX, PRODUCER_ID_MAX
from raftmq.core.records.state_machine import TopicKind
from raftmq.errors import InvalidArgument, NotLeader, PreconditionFailed
from raftmq.node.broker.deduplication import DeduplicatingProduce
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.fan_out import (
    Answers,
    MergeAnswers,
    all_responses_or_raise,
    fan_out,
    is_error,
    never_stop,
    successful_responses,
)
from raftmq.node.broker.dispatch.method_table import (
    FanOut,
    LeaderTarget,
    MethodHandler,
    StreamHandler,
    SubRequest,
    unary,
)
from raftmq.node.broker.dispatch.request_validation import timestamp_ms
from raftmq.node.broker.fetch import FetchMethod, subscribe
from raftmq.node.broker.metadata_view import NOBODY, MetadataView
from raftmq.node.broker.produce import ProduceMethod
from raftmq.node.broker.produce_stream import produce_stream
from raftmq.node.io_interfaces import Clock
from raftmq.node.partition.partition_reader import Visibility
from raftmq.node.scheduling.scheduler import iterate_with_pauses
from raftmq.v1 import broker_pb2
from raftmq.version import __version__

LIMIT_MS = 10_000


def split_by_leader(
    view: MetadataView,
    wanted: Sequence[PartitionRecord],
    request_for: Callable[[Sequence[int]], Any],
    merge: MergeAnswers,
    until: Callable[[Any], bool],
) -> FanOut:
    """Build one sub-request for each node that leads some of the `wanted` partitions.

    `request_for` builds the request for a list of partition numbers. If leadership moves before a request is answered,
    the request is split by leader again.
    """

    def plan(partitions: Sequence[PartitionRecord]) -> FanOut:
        groups = view.partitions_by_leader(partitions)
        parts = [
            SubRequest(request_for([partition.partition for partition in led]), target=target_of(led)) for led in groups
        ]
        return FanOut(parts, merge, LIMIT_MS, until)

    def target_of(led: Sequence[PartitionRecord]) -> LeaderTarget:
        return LeaderTarget(led[0].group, LIMIT_MS, reroute=partial(reroute, led))

    def reroute(led: Sequence[PartitionRecord]) -> LeaderTarget | FanOut:
        return target_of(led) if len(view.partitions_by_leader(led)) == 1 else plan(led)

    return plan(wanted)


class ListOffsetsMethod:
    def __init__(self, view: MetadataView) -> None:
        self._view = view

    def target(self, request: broker_pb2.ListOffsetsRequest) -> FanOut:
        topic = self._view.topic(request.topic, topic_id=request.topic_id)
        wanted = self._view.partitions(topic, request.partitions)
        if request.positions and len(request.positions) != len(request.partitions):
            raise InvalidArgument(
                "positions must be empty or have one offset for each requested partition", field="positions"
            )
        timestamp_ms(request, "appended_at")
        positions = dict(zip(request.partitions, request.positions, strict=False))

        def of(numbers: Sequence[int]) -> broker_pb2.ListOffsetsRequest:
            part = deepcopy(request)
            part.partitions[:] = numbers
            part.positions[:] = [positions[number] for number in numbers] if positions else []
            return part

        merge = successful_responses if request.as_far_as_known else all_responses_or_raise
        until = never_stop if request.as_far_as_known else is_error
        return split_by_leader(self._view, wanted, of, lambda answers: self._merge_responses(merge(answers)), until)

    async def list_offsets(
        self, request: broker_pb2.ListOffsetsRequest, context: CallContext
    ) -> broker_pb2.ListOffsetsResponse:
        """Return the offsets of partitions that this node leads."""
        topic = self._view.topic(request.topic, topic_id=request.topic_id)
        at_ms = timestamp_ms(request, "appended_at")
        positions = dict(zip(request.partitions, request.positions, strict=False))

        async def bounds(number: int) -> broker_pb2.PartitionOffsets:
            return await self._partition_offsets(topic.partitions[number], at_ms, positions.get(number), context)

        def merge(answers: Answers[int, broker_pb2.PartitionOffsets]) -> list[broker_pb2.PartitionOffsets]:
            return (successful_responses(answers) if request.as_far_as_known else []) or all_responses_or_raise(answers)

        offsets = await fan_out(request.partitions, bounds, merge, never_stop if request.as_far_as_known else is_error)
        return broker_pb2.ListOffsetsResponse(header=self._view.header(), partitions=offsets)

    async def _partition_offsets(
        self, partition: PartitionRecord, at_ms: int | None, position: int | None, context: CallContext
    ) -> broker_pb2.PartitionOffsets:
        bounds = await self._view.local_partitions.bounds(partition.group, context.cap_to_remaining(LIMIT_MS))
        offset_at = (
            None if at_ms is None else await self._view.local_partitions.offset_at_source_time(partition.group, at_ms)
        )
        offsets = broker_pb2.PartitionOffsets(
            partition=partition.partition,
            log_start_offset=bounds.log_start_offset,
            high_watermark=bounds.high_watermark,
            leader_epoch=bounds.term,
            offset_appended_at=offset_at,
            group_start_offset=bounds.group_start_offset,
            last_stable_offset=bounds.last_stable_offset,
        )
        replica = self._view.replicas.group(partition.group)
        if (
            replica is not None
            and isinstance(replica.machine, PartitionMachine)
            and (held := replica.machine.held_before_log)
        ):
            offsets.held_records = held
            offsets.first_held_offset = next(iter(replica.machine.queues.held.offsets))
        if position is not None and (first := max(position, bounds.log_start_offset)) < bounds.high_watermark:
            if (about_ms := self._view.local_partitions.evicted_at(partition.group, Offset(first))) is not None:
                offsets.position_appended_at.FromMilliseconds(about_ms)
                return offsets
            fetched = await self._view.local_partitions.fetch(
                partition.group, Offset(first), 1, 1, 0, Visibility.ALL, is_traffic=False
            )
            for row in fetched.batches[:1]:
                offsets.position_appended_at.FromMilliseconds(row.wall_ms)
        return offsets

    def _merge_responses(self, responses: Sequence[broker_pb2.ListOffsetsResponse]) -> broker_pb2.ListOffsetsResponse:
        partitions = [offsets for response in responses for offsets in response.partitions]
        partitions.sort(key=lambda offsets: offsets.partition)
        return broker_pb2.ListOffsetsResponse(header=self._view.header(), partitions=partitions)


INIT_MAX = PRODUCER_ID_BLOCK
"""Maximum number of producer ids allocated by one call."""
DEFAULT_PAGE = 1_000
MAX_PAGE = 10_000


class ProducerMethods:
    def __init__(self, view: MetadataView) -> None:
        self._view = view

    async def init_producer(
        self, request: broker_pb2.InitProducerRequest, context: CallContext
    ) -> broker_pb2.InitProducerResponse:
        """Allocate new producer ids or, if the request has a producer id, bump that producer's epoch.

        A partition learns of a new epoch from its first batch and rejects earlier epochs from then on.
        """
        if request.count > INIT_MAX:
            raise InvalidArgument(
                f"cannot allocate {request.count} producer ids at once: the limit is {INIT_MAX}", field="count"
            )
        if request.producer_id == 0:
            if request.producer_epoch:
                raise InvalidArgument("a producer epoch requires a producer id", field="producer_epoch")
            return await self._allocate_producer_ids(request.count or 1, context)
        if request.count > 1:
            raise InvalidArgument("a new epoch can be requested for only one producer at a time", field="count")
        _check_producer_id(request.producer_id)
        if request.producer_epoch >= PRODUCER_EPOCH_MAX:
            raise PreconditionFailed(
                "this producer id has reached the maximum epoch: request a new producer id", field="producer_epoch"
            )
        return broker_pb2.InitProducerResponse(
            header=self._view.controller_header(),
            producer_id=request.producer_id,
            producer_epoch=request.producer_epoch + 1,
            count=1,
        )

    async def _allocate_producer_ids(self, count: int, context: CallContext) -> broker_pb2.InitProducerResponse:
        first = await self._view.controller.producer_ids.allocate(count, context.cap_to_remaining(LIMIT_MS))
        return broker_pb2.InitProducerResponse(header=self._view.controller_header(), producer_id=first, count=count)

    def route_describe(self, request: broker_pb2.DescribeProducersRequest) -> FanOut:
        topic = self._view.topic(request.topic)
        page = _ProducerPage.from_request(request)
        if request.HasField("after"):
            self._view.partition(topic, request.after.partition, "after.partition")
        wanted = [
            partition
            for partition in self._view.partitions(topic, request.partitions)
            if partition.partition >= page.partition
        ]

        def of(numbers: Sequence[int]) -> broker_pb2.DescribeProducersRequest:
            part = deepcopy(request)
            part.partitions[:] = numbers
            return part

        return split_by_leader(self._view, wanted, of, partial(self._merge_pages, page), is_error)

    async def describe_producers(
        self, request: broker_pb2.DescribeProducersRequest, context: CallContext
    ) -> broker_pb2.DescribeProducersResponse:
        """Describe the producers of partitions that this node leads."""
        topic = self._view.topic(request.topic)
        page = _ProducerPage.from_request(request)

        async def describe_partition(number: int) -> broker_pb2.PartitionProducers:
            return await self._producer_page(topic.partitions[number], page, context)

        producers = await fan_out(request.partitions, describe_partition, all_responses_or_raise, is_error)
        return self._build_page_response(page, producers, False)

    def _merge_pages(
        self, page: _ProducerPage, answers: Answers[SubRequest, broker_pb2.DescribeProducersResponse]
    ) -> broker_pb2.DescribeProducersResponse:
        """Merge the partition leaders' pages of producers into one response.

        Once a page is full, all later partitions are left for the next page, whichever node leads them.
        """
        pages = all_responses_or_raise(answers)
        by_partition: dict[int, broker_pb2.PartitionProducers] = {}
        for (part, _), answer in zip(answers, pages, strict=True):
            by_partition |= {
                number: broker_pb2.PartitionProducers(partition=number) for number in part.request.partitions
            }
            by_partition |= {partition.partition: partition for partition in answer.partitions}
        is_cut = any(answer.HasField("next") for answer in pages)
        return self._build_page_response(page, [by_partition[number] for number in sorted(by_partition)], is_cut)

    def _build_page_response(
        self, page: _ProducerPage, candidates: list[broker_pb2.PartitionProducers], is_cut: bool
    ) -> broker_pb2.DescribeProducersResponse:
        partitions, following = page.split_at_limit(candidates, is_cut)
        return broker_pb2.DescribeProducersResponse(header=self._view.header(), partitions=partitions, next=following)

    async def _producer_page(
        self, partition: PartitionRecord, page: _ProducerPage, context: CallContext
    ) -> broker_pb2.PartitionProducers:
        """Return one page of a partition's producers, after a quorum has confirmed that this node is the leader.

        One extra producer is included to show whether another page follows.
        """
        bounds = await self._view.local_partitions.bounds(partition.group, context.cap_to_remaining(LIMIT_MS))
        replica = self._view.replicas.group(partition.group)
        if replica is None:
            raise NotLeader("this node no longer has a replica of the partition")
        assert isinstance(replica.machine, PartitionMachine), "a topic's partitions hold records"
        remembered = replica.machine.producers
        machine = replica.machine
        answer = broker_pb2.PartitionProducers(partition=partition.partition, leader_epoch=bounds.term)
        for producer, state in page.select_producers(partition.partition, machine):
            info = answer.producers.add(producer_id=producer, producer_epoch=state.epoch)
            if state.batches:  # otherwise it has only taken part in finished transactions
                last = state.batches[-1]
                info.first_sequence = state.batches[0].first_sequence
                info.last_sequence = last.next_sequence - 1
                info.last_offset = last.base_offset + last.count - 1
                info.last_appended.FromMilliseconds(last.wall_ms)
            if state.transaction is not None and state.transaction.first_offset is not None:
                info.transaction_first_offset = state.transaction.first_offset
            info.expires_in.FromMilliseconds(remembered.expiry_ms - (machine.log_tick - state.log_tick))
        return answer


def _check_producer_id(producer: int) -> None:
    if producer > PRODUCER_ID_MAX:
        raise InvalidArgument(f"{producer} is not a valid producer id: get one from InitProducer", field="producer_id")


@frozen
class _ProducerPage:
    """The page of producers that a DescribeProducers request selects."""

    size: int
    only: ProducerId
    """The producer to return, or 0 for all."""
    partition: int
    producer: int
    """The page starts after this producer of `partition`."""

    @classmethod
    def from_request(cls, request: broker_pb2.DescribeProducersRequest) -> Self:
        """Validate the request and return its page."""
        if request.page_size > MAX_PAGE:
            raise InvalidArgument(
                f"the page size must be at most {MAX_PAGE}, but is {request.page_size}", field="page_size"
            )
        _check_producer_id(request.producer_id)
        size = request.page_size or DEFAULT_PAGE
        return cls(size, ProducerId(request.producer_id), request.after.partition, request.after.producer_id)

    def select_producers(self, partition: int, machine: PartitionMachine) -> list[tuple[ProducerId, ProducerState]]:
        """Return the producers of one partition that belong on this page, in id order. One more than the page size may
        be returned, to show that another page follows.
        """
        behind = self.producer if partition == self.partition else 0
        producers = machine.producers
        if not self.only:
            return producers.producers_after(behind, self.size + 1)
        state = producers.get(self.only, machine.log_tick)
        return [(self.only, state)] if state is not None and self.only > behind else []

    def split_at_limit(
        self, partitions: list[broker_pb2.PartitionProducers], more: bool
    ) -> tuple[list[broker_pb2.PartitionProducers], broker_pb2.ProducerPosition | None]:
        """Return the producers that fit on the page, and a cursor if more follow.

        `more` means that `partitions` is already truncated.
        """
        kept: list[broker_pb2.PartitionProducers] = []
        end: broker_pb2.ProducerPosition | None = None
        room = self.size
        for entry in partitions:
            if room == 0 and (more or entry.producers):
                return kept, end
            fits = entry.producers[:room]
            kept.append(
                broker_pb2.PartitionProducers(
                    partition=entry.partition, leader_epoch=entry.leader_epoch, producers=fits
                )
            )
            room -= len(fits)
            if fits:
                end = broker_pb2.ProducerPosition(partition=entry.partition, producer_id=fits[-1].producer_id)
            if len(fits) < len(entry.producers):
                return kept, end
        return kept, end if more else None


API_LEVEL = 19
"""The API level of this release. `GetServerInfoResponse.api_level` documents what each level added."""


@frozen
class ServerFacts:
    """Information about this process, as reported by GetServerInfo."""

    boot_count: BootCount
    max_message_bytes: int
    max_batch_bytes: int
    produce_timeout_ms: int = 30_000
    unready: Callable[[], Sequence[str]] = tuple
    """Returns the reasons why this node is not ready for clients, one line each."""
    transaction_timeout_max_ms: int = 3_600_000


class BrokerService:
    def __init__(self, view: MetadataView, facts: ServerFacts, clock: Clock, dispatcher: CallDispatcher) -> None:
        self._view = view
        self._clock = clock
        self._server_facts = facts
        self._produce_method = ProduceMethod(view, facts.produce_timeout_ms)
        dispatcher.set_append_handler(self._produce_method.begin_checked_append)
        self._deduplicating_produce = DeduplicatingProduce(self._produce_method, view, dispatcher, clock)
        self._fetch_method = FetchMethod(view)
        self._list_offsets_method = ListOffsetsMethod(view)
        self._producer_methods = ProducerMethods(view)

    def entries(self) -> list[MethodHandler | StreamHandler]:
        return [
            unary(
                rpc_methods.PRODUCE,
                self._deduplicating_produce.produce,
                target=self._deduplicating_produce.target,
                begin=self._produce_method.begin,
            ),
            StreamHandler(rpc_methods.PRODUCE_STREAM, produce_stream, refuses=True),
            StreamHandler(rpc_methods.SUBSCRIBE, subscribe),
            unary(rpc_methods.FETCH, self._fetch_method.fetch, target=self._fetch_method.target),
            unary(
                rpc_methods.LIST_OFFSETS,
                self._list_offsets_method.list_offsets,
                target=self._list_offsets_method.target,
            ),
            unary(rpc_methods.INIT_PRODUCER, self._producer_methods.init_producer),
            unary(
                rpc_methods.DESCRIBE_PRODUCERS,
                self._producer_methods.describe_producers,
                target=self._producer_methods.route_describe,
            ),
            unary(rpc_methods.GET_METADATA, self.get_metadata),
            unary(rpc_methods.GET_SERVER_INFO, self.get_server_info),
        ]

    async def get_metadata(
        self, request: broker_pb2.GetMetadataRequest, context: CallContext
    ) -> broker_pb2.GetMetadataResponse:
        """Return cluster metadata, omitting requested topics that this node does not know."""
        await self._view.wait_until_replayed(context)
        image = self._view.image
        if request.topics:
            names = sorted({name for name in request.topics if name in image.topics})
        else:
            names = sorted(name for name, topic in image.topics.items() if topic.kind is TopicKind.RECORDS)
        topics = [self._view.topic_info(image.topics[name]) async for name in iterate_with_pauses(names)]
        controller, _ = self._view.controller.controller() or NOBODY
        return broker_pb2.GetMetadataResponse(
            header=self._view.controller_header(),
            nodes=self._view.nodes(),
            topics=topics,
            controller_node_id=controller,
            metadata_version=image.version,
            time_ms=self._clock.wall_ms(),
        )

    async def get_server_info(
        self, _request: broker_pb2.GetServerInfoRequest, _context: CallContext
    ) -> broker_pb2.GetServerInfoResponse:
        return broker_pb2.GetServerInfoResponse(
            header=self._view.controller_header(),
            version=__version__,
            api_level=API_LEVEL,
            boot_count=self._server_facts.boot_count,
            max_message_bytes=self._server_facts.max_message_bytes,
            max_batch_bytes=self._server_facts.max_batch_bytes,
            unready=self._server_facts.unready(),
        )
