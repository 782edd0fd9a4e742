"""The values of the shop's topics."""

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True)
class Order:
    id: str
    email: str
    card_token: str
    cents: int


@dataclass(frozen=True)
class Charge:
    card_token: str
    cents: int


@dataclass(frozen=True)
class ChargeResult:
    is_approved: bool


@dataclass(frozen=True)
class OrderEvent:
    order_id: str
    status: Literal["paid", "declined"]


@dataclass(frozen=True)
class Mail:
    idempotency_key: str
    to: str
    text: str
