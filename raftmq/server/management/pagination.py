"""Filters, sorts, paginates and encodes the lists of the management API, with RabbitMQ's query parameters."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from raftmq.common.search_patterns import SearchPattern
from raftmq.errors import InvalidArgument
from raftmq.node.scheduling.scheduler import iterate_with_pauses
from raftmq.server.management.cluster_view import ApiError, Row

PAGE_SIZE = 100
PAGE_SIZE_MAX = 500
COLUMNS_MAX = 100
_ROWS_AT_ONCE = 500
_MISSING: Any = object()
_dumps = partial(json.dumps, separators=(",", ":"), default=str)


async def sort_and_paginate(rows: list[Row], query: Mapping[str, str]) -> list[Row] | Row:
    """Sort the objects of a list endpoint as the query asks, and return all of them or, if it has a ``page`` parameter,
    that page of results with its counts.

    As in RabbitMQ, the name filter applies only to pages. Raises InvalidArgument or ApiError.
    """
    if path := query.get("sort"):
        rows = sorted(rows, key=partial(_sort_key, path.split(".")))
    if query.get("sort_reverse") == "true":
        rows = rows[::-1]
    if "page" not in query:
        return [select_columns(row, query) async for row in iterate_with_pauses(rows)]
    page = _parse_int_parameter(query, "page", 1, 2**31)
    size = _parse_int_parameter(query, "page_size", PAGE_SIZE, PAGE_SIZE_MAX)
    matches = await _filter_by_name(rows, query.get("name", ""), is_regex=query.get("use_regex") == "true")
    page_count = -(-len(matches) // size)
    if page > max(1, page_count):
        raise ApiError(400, error="page_out_of_range", reason=f"page must be at most {max(1, page_count)}")
    items = [select_columns(row, query) for row in matches[(page - 1) * size : page * size]]
    return {
        "filtered_count": len(matches),
        "item_count": len(items),
        "items": items,
        "page": page,
        "page_count": page_count,
        "page_size": size,
        "total_count": len(rows),
    }


def _parse_int_parameter(query: Mapping[str, str], name: str, default: int, most: int) -> int:
    with suppress(ValueError):
        if 1 <= (number := int(query.get(name, default))) <= most:
            return number
    raise InvalidArgument(f"must be an integer between 1 and {most}", field=name)


async def _filter_by_name(rows: list[Row], text: str, *, is_regex: bool) -> list[Row]:
    """Return the listed objects whose name contains `text`, or matches it as a regular expression. Case is ignored."""
    if not is_regex:
        return [row for row in rows if text.lower() in row.get("name", "").lower()]
    try:
        pattern = await asyncio.to_thread(SearchPattern, text, ignore_case=True)
    except ValueError as error:
        raise InvalidArgument(str(error), field="name") from None
    return [row async for row in iterate_with_pauses(rows) if pattern.search(row.get("name", ""))]


def _value_at_path(row: Any, path: list[str]) -> Any:
    for key in path:
        if not isinstance(row, dict) or key not in row:
            return _MISSING
        row = row[key]
    return row


def _sort_key(path: list[str], row: Row) -> tuple[int, Any]:
    value = _value_at_path(row, path)
    if isinstance(value, int | float):
        return (1, value)
    if isinstance(value, str):
        return (2, value)
    return (0, 0)


def select_columns(row: Row, query: Mapping[str, str]) -> Row:
    """Return the fields that the parameter `columns` lists, such as "name,arguments.x-max-length", or else all."""
    if not query.get("columns"):
        return row
    chosen: Row = {}
    for path in (column.split(".") for column in query["columns"].split(",")[:COLUMNS_MAX]):
        if (value := _value_at_path(row, path)) is not _MISSING:
            parent = chosen
            for key in path[:-1]:
                parent = parent.setdefault(key, {})
            parent[path[-1]] = value
    return chosen


async def encode_json(value: object) -> str:
    """Encode a response as JSON. Long lists are encoded in parts, so that they do not block the event loop."""
    if isinstance(value, dict):
        return "{" + ",".join([f"{_dumps(key)}:{await encode_json(item)}" for key, item in value.items()]) + "}"
    if not isinstance(value, list):
        return _dumps(value)
    starts = iterate_with_pauses(range(0, len(value), _ROWS_AT_ONCE))
    return "[" + ",".join([_dumps(value[start : start + _ROWS_AT_ONCE])[1:-1] async for start in starts]) + "]"
