"""SearchRecords, ScanPartition and FindKey: records by key, text, time or offset, with bounds on records and time.

    SearchRecords ──ListOffsets──> a range of each partition ──ScanPartition, at its leader──> a page, and the rest

Everything is read as the caller, so the caller's ACLs apply.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import Resource
from raftmq.common.ids import Offset
from raftmq.core.metadata.image import TopicRecord
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.records.state_machine import TopicKind
from raftmq.errors import InvalidArgument, PermissionDenied, RaftmqError
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.fan_out import Answers, fan_out, partial_results, successful_responses
from raftmq.node.broker.dispatch.method_table import LeaderTarget, MethodHandler, unary
from raftmq.node.broker.dispatch.request_validation import OFFSET_MAX, expect_at_most, timestamp_ms
from raftmq.node.broker.fetch import unpack
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.monitoring.held_records import fetch_held_records
from raftmq.node.monitoring.partition_scan import LIMIT, LIMIT_MAX, NEWEST, NEWEST_MAX, Scan, merge_into_page
from raftmq.node.scheduling.memory_budget import Purpose, Reservation
from raftmq.v1 import broker_pb2, monitoring_pb2

SEARCH_MS = 8_000
BOUNDS_MS = 3_000
"""Time limit for looking up offset ranges, so that a partition without a leader does not block the search."""
PART_BYTES = 256 * 1024
"""Size of one read, which bounds how much is decoded without yielding to the event loop."""
TOPICS_AT_ONCE = 4
KEY_PREVIEW_BYTES = 200

Search = monitoring_pb2.SearchRecordsRequest
Range = monitoring_pb2.OffsetRange
Scanned = monitoring_pb2.ScanPartitionResponse


class SearchMethods:
    def __init__(self, view: MetadataView, dispatcher: CallDispatcher) -> None:
        self._view = view
        self._dispatcher = dispatcher

    def entries(self) -> list[MethodHandler]:
        return [
            unary(rpc_methods.SEARCH_RECORDS, self.search),
            unary(rpc_methods.SCAN_PARTITION, self.scan, target=self._scan_target),
            unary(rpc_methods.FIND_KEY, self.find_key),
        ]

    # -- a topic -----------------------------------------------------------------------------------------------------

    async def search(self, request: Search, context: CallContext) -> monitoring_pb2.SearchRecordsResponse:
        _validate_search_request(request)
        context = replace(context, forwarded=False)
        numbers = [part.partition for part in request.ranges] or request.partitions
        bounds = await self._fetch_offset_bounds(
            broker_pb2.ListOffsetsRequest(topic=request.topic, partitions=numbers), context
        )
        topic = self._view.topic(request.topic)
        ranges = await self._ranges_to_search(request, bounds, context)
        scans = await self._scan_ranges(request, ranges, context)
        heard = {scan.rest.partition for scan in scans}
        response = merge_into_page(scans, request.limit or LIMIT, oldest_first=request.oldest_first)
        has_more = _has_more(request, response, {part.partition: part for part in ranges})
        response.header.CopyFrom(self._view.controller_header())
        response.silent_partitions.extend(sorted(set(numbers or range(len(topic.partitions))) - heard))
        response.coming.extend(
            Range(partition=number, first=_visible_end_offset(part)) for number, part in bounds.items()
        )
        response.is_partial = has_more or bool(response.silent_partitions)
        return response

    async def _fetch_offset_bounds(
        self, request: broker_pb2.ListOffsetsRequest, context: CallContext
    ) -> dict[int, broker_pb2.PartitionOffsets]:
        request.as_far_as_known = True
        answer = await self._dispatcher.call(rpc_methods.LIST_OFFSETS, request, context.with_time_limit(BOUNDS_MS))
        return {part.partition: part for part in answer.partitions}

    async def _ranges_to_search(
        self, request: Search, bounds: dict[int, broker_pb2.PartitionOffsets], context: CallContext
    ) -> list[Range]:
        """Return the offset range to search in each partition: the part of its log (`bounds`) that the request's
        offsets or times select.
        """
        ranges = {
            number: Range(partition=number, first=_first_stored_offset(part), end=_visible_end_offset(part))
            for number, part in bounds.items()
        }
        for wanted in request.ranges:
            if (offset_range := ranges.get(wanted.partition)) is not None:
                offset_range.first = max(offset_range.first, wanted.first)
                offset_range.end = min(offset_range.end, wanted.end) if wanted.HasField("end") else offset_range.end
        for field, limit in (("since", "first"), ("until", "end")):
            if request.HasField(field) and not request.ranges:  # type: ignore[arg-type]
                asked = broker_pb2.ListOffsetsRequest(
                    topic=request.topic, partitions=ranges, appended_at=getattr(request, field)
                )
                then = await self._fetch_offset_bounds(asked, context)
                ranges = {number: offset_range for number, offset_range in ranges.items() if number in then}
                for number, offset_range in ranges.items():
                    offset = then[number].offset_appended_at
                    if limit == "end" or offset > then[number].log_start_offset:  # else held records may match too
                        setattr(offset_range, limit, min(offset_range.end, offset))
        return list(ranges.values())

    async def _scan_ranges(self, request: Search, ranges: Sequence[Range], context: CallContext) -> list[Scanned]:
        """Scan the ranges, omitting partitions whose leaders do not respond. Raises if none responds."""
        search = Search(
            topic=request.topic,
            text=request.text,
            newest=request.newest,
            limit=request.limit,
            key=request.key if request.HasField("key") else None,
            oldest_first=request.oldest_first,
            preview_bytes=request.preview_bytes,
            since=request.since if request.HasField("since") else None,
            until=request.until if request.HasField("until") else None,
        )

        async def ask(part: Range) -> Scanned:
            if part.first >= part.end:
                return Scanned(rest=part)
            asked = monitoring_pb2.ScanPartitionRequest(search=search)
            asked.search.ranges.append(part)
            return await self._dispatcher.call(rpc_methods.SCAN_PARTITION, asked, context)

        def successful_scans(answers: Answers[Range, Scanned]) -> list[Scanned]:
            return successful_responses(partial_results(answers))

        return await fan_out(ranges, ask, successful_scans)

    # -- a partition -------------------------------------------------------------------------------------------------

    def _scan_target(self, request: monitoring_pb2.ScanPartitionRequest) -> LeaderTarget:
        search = request.search
        topic = self._view.topic(search.topic, "search.topic")
        _validate_search_request(search, "search.")
        if len(search.ranges) != 1 or not search.ranges[0].HasField("end"):
            raise InvalidArgument(
                "a partition scan must have exactly one offset range, and that range must have an end",
                field="search.ranges",
            )
        return LeaderTarget(self._view.partition(topic, search.ranges[0].partition, "search.ranges").group, SEARCH_MS)

    async def scan(self, request: monitoring_pb2.ScanPartitionRequest, context: CallContext) -> Scanned:
        """Scan a partition that this node leads."""
        search = request.search
        group = self._view.partition(self._view.topic(search.topic), search.ranges[0].partition).group
        name = f"{search.topic}/{search.ranges[0].partition}"

        async def read(offset: int) -> broker_pb2.FetchResponse:
            replica = self._view.replicas.group(group)
            machine = None if replica is None else replica.machine
            if isinstance(machine, PartitionMachine) and offset < machine.log_start_offset and machine.held_before_log:
                held = await fetch_held_records(self._view.queues.driver(group), offset, PART_BYTES)
                in_time = [stored for stored in held.records if _is_in_period(search, stored.append_time_ms)]
                return broker_pb2.FetchResponse(records=in_time, next_offset=held.next_offset)
            fetched = await self._view.local_partitions.fetch(group, Offset(offset), PART_BYTES, 1, 0, is_traffic=False)
            answer = broker_pb2.FetchResponse(next_offset=fetched.next_offset)
            with Reservation(self._view.local_partitions.budget, Purpose.READS) as memory:
                await unpack(answer, fetched.batches, offset, PART_BYTES, memory, name)
            return answer

        response = await Scan(search, read, _scan_deadline(context)).run()
        response.header.CopyFrom(self._view.header(group))
        return response

    # -- all topics --------------------------------------------------------------------------------------------------

    async def find_key(
        self, request: monitoring_pb2.FindKeyRequest, context: CallContext
    ) -> monitoring_pb2.FindKeyResponse:
        if not request.key:
            raise InvalidArgument("is required", field="key")
        context, sees = (
            replace(context.with_time_limit(SEARCH_MS), forwarded=False),
            self._dispatcher.visibility_filter(context.caller),
        )
        waiting = [
            topic
            for name, topic in sorted(self._view.image.topics.items(), reverse=True)
            if topic.kind is TopicKind.RECORDS and sees(Resource.TOPIC, name)
        ]
        response = monitoring_pb2.FindKeyResponse(header=self._view.controller_header())
        deadline = _scan_deadline(context)

        async def work() -> None:
            while waiting and asyncio.get_running_loop().time() < deadline:
                await self._find_key_in_topic(waiting.pop(), request.key, response, context)

        await asyncio.gather(*(work() for _ in range(TOPICS_AT_ONCE)))
        response.topics_left_out += len(waiting)
        response.found.sort(key=lambda match: match.topic)
        return response

    async def _find_key_in_topic(
        self, topic: TopicRecord, key: bytes, response: monitoring_pb2.FindKeyResponse, context: CallContext
    ) -> None:
        search = Search(topic=topic.name, key=key, limit=1, preview_bytes=KEY_PREVIEW_BYTES)
        try:
            answer = await self._dispatcher.call(rpc_methods.SEARCH_RECORDS, search, context)
        except PermissionDenied:
            return
        except RaftmqError:
            response.topics_left_out += 1
            return
        if answer.silent_partitions or (answer.is_partial and not answer.records):
            response.topics_left_out += 1
        else:
            response.topics_searched += 1
        response.found.extend(monitoring_pb2.FoundKey(topic=topic.name, newest=match) for match in answer.records)


def _validate_search_request(request: Search, prefix: str = "") -> None:
    expect_at_most(NEWEST_MAX, request.newest, prefix + "newest")
    expect_at_most(LIMIT_MAX, request.limit, prefix + "limit")
    timestamp_ms(request, "since", prefix)
    timestamp_ms(request, "until", prefix)
    if len({part.partition for part in request.ranges}) < len(request.ranges):
        raise InvalidArgument("must not name the same partition twice", field=prefix + "ranges")
    for part in request.ranges:
        expect_at_most(OFFSET_MAX, max(part.first, part.end), prefix + "ranges")


def _is_in_period(search: Search, time_ms: int) -> bool:
    until_ms = timestamp_ms(search, "until")
    return (timestamp_ms(search, "since") or 0) <= time_ms and (until_ms is None or time_ms < until_ms)


def _first_stored_offset(bounds: broker_pb2.PartitionOffsets) -> int:
    return bounds.first_held_offset if bounds.HasField("first_held_offset") else bounds.log_start_offset


def _visible_end_offset(bounds: broker_pb2.PartitionOffsets) -> int:
    """Return the offset after the last record that is visible to readers."""
    return min(bounds.last_stable_offset, bounds.high_watermark)


def _has_more(request: Search, response: monitoring_pb2.SearchRecordsResponse, ranges: dict[int, Range]) -> bool:
    """Return whether a search can continue: some partition has unscanned records, and fewer than `request.newest` of
    its records have been scanned.
    """
    return any(
        ranges[rest.partition].end - ranges[rest.partition].first - (rest.end - rest.first) < (request.newest or NEWEST)
        for rest in response.rest
    )


def _scan_deadline(context: CallContext) -> float:
    """Return when to stop scanning, so that the results still reach the caller in time."""
    return context.deadline - min(1.0, context.remaining_ms / 4_000)
