"""Declares the options of generic methods of `Client`, for the blocking methods that pass them on.

A wrapper with a ``ParamSpec`` would lose the default of the value's type. A test compares these with the signatures.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, TypedDict

from raftmq.client.times import Duration
from raftmq.client.types import Acks, Headers, Key


class ProducerOptions(TypedDict, total=False):
    """The options of `Client.producer`."""

    acks: Acks
    idempotent: bool | None
    compression: Literal["none", "zstd", "lz4"]
    linger_ms: float | Duration
    max_batch_bytes: int
    max_batch_records: int
    max_in_flight: int | None
    buffer_bytes: int
    delivery_timeout_ms: Duration
    request_timeout_ms: Duration
    stream: bool | None
    wait_if_full: bool


class QueueOptions(TypedDict, total=False):
    """The options of `Client.queue`."""

    worker: str
    lease_ms: Duration | None
    prefetch: int | None
    max_bytes: int
    partitions: Sequence[int] | None
    unavailable_timeout_ms: Duration
    key_run_max: int
    create_group: bool


class RequestOptions(TypedDict, total=False):
    """The options of `Requester.request`."""

    topic: str
    exchange: str
    routing_key: str
    key: Key
    headers: Headers
    id: str
    timeout_ms: Duration
