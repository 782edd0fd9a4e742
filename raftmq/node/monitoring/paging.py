"""Sorts and paginates the API's lists of topics, consumer groups, queues and connections."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message

from raftmq.errors import InvalidArgument
from raftmq.node.broker.dispatch.request_validation import expect_at_most
from raftmq.v1 import connections_pb2, monitoring_pb2

ROWS = 100
ROWS_MAX = 1_000

ActivityRequest = (
    monitoring_pb2.ListTopicActivityRequest
    | monitoring_pb2.ListGroupActivityRequest
    | monitoring_pb2.ListQueueActivityRequest
)
ListRequest = ActivityRequest | connections_pb2.ListConnectionsRequest


def check(request: ListRequest, row: type[Message]) -> None:
    """Validate the limit and sort field of a request. `row` is the message class of the list's rows."""
    expect_at_most(ROWS_MAX, request.limit, "limit")
    fields = [field.name for field in row.DESCRIPTOR.fields if not field.is_repeated and field.name != "stuck_message"]
    if request.sort_by and request.sort_by not in fields:
        raise InvalidArgument(f"must be one of {', '.join(fields)}", field="sort_by")


def slice_page[Row](request: ListRequest, rows: list[Row]) -> list[Row]:
    return rows[request.skip : request.skip + (request.limit or ROWS)]


def sort_by_column[Row](request: ListRequest, rows: Iterable[Row]) -> list[Row]:
    """Sort `rows` by the request's `sort_by`, keeping the order of ties, and return the requested page."""
    return slice_page(
        request, sorted(rows, key=lambda row: _column_sort_value(row, request.sort_by), reverse=request.descending)
    )


def sort_and_page[Row](
    request: ActivityRequest, rows: Iterable[Row], name: Callable[[Row], Any], busiest: Callable[[Row], Any]
) -> list[Row]:
    """Sort `rows` in the order that the request asks for, and return the requested page. `name` and `busiest` are the
    key functions for sorting by name and by activity.
    """
    ordered = sorted(rows, key=name)
    if request.sort_by:
        return sort_by_column(request, ordered)
    if request.order == monitoring_pb2.ACTIVITY_ORDER_BUSIEST:
        ordered.sort(key=busiest)
    return slice_page(request, ordered)


def _column_sort_value(row: Any, field: str) -> Any:
    value = getattr(row, field)
    if field == "ready":
        return value + row.unseen + row.waiting
    if field == "state" and isinstance(row, monitoring_pb2.QueueActivity):
        return value, row.parked, row.oldest_age.ToMilliseconds()
    return value.ToMilliseconds() if isinstance(value, Duration) else value
