"""Sorting and pagination of activity lists."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, TypeVar

from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message

from raftmq.errors import InvalidArgument
from raftmq.node.broker.dispatch.fields import expect_at_most
from raftmq.v1 import monitoring_pb2

ROWS, ROWS_MAX = 100, 1_000

Row = TypeVar("Row")
ListRequest = (
    monitoring_pb2.ListTopicActivityRequest
    | monitoring_pb2.ListGroupActivityRequest
    | monitoring_pb2.ListQueueActivityRequest
)


def check(request: ListRequest, row: type[Message]) -> None:
    """Validate the limit and sort field of a request. `row` is the message class of the list's rows."""
    expect_at_most(ROWS_MAX, request.limit, "limit")
    fields = [field.name for field in row.DESCRIPTOR.fields if not field.is_repeated]
    if request.sort_by and request.sort_by not in fields:
        raise InvalidArgument(f"is one of {', '.join(fields)}", field="sort_by")


def cut(request: ListRequest, rows: list[Row]) -> list[Row]:
    return rows[request.skip : request.skip + (request.limit or ROWS)]


def page(
    request: ListRequest, rows: Iterable[Row], name: Callable[[Row], Any], busiest: Callable[[Row], Any]
) -> list[Row]:
    """Sort `rows` and return the requested page. `name` and `busiest` are the sort keys for each ``ActivityOrder``."""
    ordered = sorted(rows, key=name)
    if request.sort_by:
        ordered.sort(key=lambda row: _column(row, request.sort_by), reverse=request.descending)
    elif request.order == monitoring_pb2.ACTIVITY_ORDER_BUSIEST:
        ordered.sort(key=busiest)
    return cut(request, ordered)


def _column(row: Any, field: str) -> Any:
    value = getattr(row, field)
    if field == "ready":
        return value + row.unseen
    return value.ToMilliseconds() if isinstance(value, Duration) else value
