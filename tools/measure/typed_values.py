"""Measures what it costs to encode a typed value, with and without the check that it arrives unchanged.

Run it with ``python -m tools.measure.typed_values``.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from timeit import repeat

from pydantic import BaseModel

from raftmq.client.values import Codec

CALLS = 1_000


@dataclass
class Order:
    id: str
    email: str
    card_token: str
    cents: int


class Invoice(BaseModel):
    id: str
    orders: list[Order]


def microseconds(call: Callable[[], object]) -> float:
    return min(repeat(call, number=CALLS, repeat=5)) / CALLS * 1e6


def main() -> None:
    order = Order("order-1", "a@example.com", "valid", 100)
    for value in (order, Invoice(id="invoice-1", orders=[order] * 100)):
        codec = Codec(type(value))
        unchecked, checked = (microseconds(partial(way, value)) for way in (codec.encode_unchecked, codec.encode))
        print(f"{type(value).__name__}: {checked:.1f} µs, and {unchecked:.1f} µs without the check")


if __name__ == "__main__":
    main()
