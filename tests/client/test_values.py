"""Tests text, mappings of headers, times and typed values, in both clients."""

from __future__ import annotations

import dataclasses
import inspect
import re
import sys
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from enum import StrEnum
from math import inf, nan
from typing import Annotated, Any, Literal, NewType
from zoneinfo import ZoneInfo

import pytest
from google.protobuf.wrappers_pb2 import Int64Value, StringValue
from pydantic import AfterValidator, BaseModel, Field, PrivateAttr, SecretStr

import raftmq
from raftmq import InvalidArgument, InvalidValue, NewRecord, QueueSettings
from raftmq.client.options import ProducerOptions, QueueOptions, RequestOptions
from raftmq.client.values import Codec, encode_value
from raftmq.common import rpc_methods
from tests.support.client.either_client import block, done, following, on_client
from tests.support.errors import field

pytestmark = pytest.mark.extended
both_clients = pytest.mark.parametrize("kind", ["asyncio", "blocking"])


@dataclass
class Order:
    id: str
    cents: int


class Refund(BaseModel):
    order_id: str = Field(alias="orderId")


@dataclass
class GiftOrder(Order):
    note: str


class Color(StrEnum):
    RED = "red"


type Answer = Literal["approved", "declined"] | None


class Login(BaseModel):
    token: SecretStr


class OneWayAlias(BaseModel):
    user_id: int = Field(0, serialization_alias="userId")


class Doubled(BaseModel):
    cents: Annotated[int, AfterValidator(lambda cents: 2 * cents)]


class Customer(BaseModel, extra="allow"):
    email: Annotated[str, AfterValidator(str.lower)]
    session: str = Field("", exclude=True)
    _cache: object = PrivateAttr(default_factory=object)


@dataclass(eq=False)
class Basket:
    weights: list[float]
    limit: float | None = None
    note: Annotated[str, Field(exclude=True)] = ""
    _token: Annotated[object, Field(exclude=True)] = dataclasses.field(default_factory=object)


@pytest.mark.parametrize(
    ("kind", "value", "data"),
    [
        (str, "süß", "süß".encode()),
        (bytes, b"\xff", b"\xff"),
        (Order, Order("a", 1), b'{"id":"a","cents":1}'),
        (Refund, Refund(orderId="a"), b'{"orderId":"a"}'),
        (Order | Refund, Refund(orderId="a"), b'{"orderId":"a"}'),
        (list[int], [1], b"[1]"),
        (Int64Value, Int64Value(value=1), b"\x08\x01"),
        (Int64Value | None, None, None),
        (Order | None, None, None),
        (Answer, "approved", b"approved"),
        (Answer, None, None),
        (Color, Color.RED, b"red"),
        (Literal[Color.RED], Color.RED, b"red"),
        (NewType("Id", str), "12", b"12"),
        (Annotated[str, Field(min_length=1)], '"a"', b'"a"'),
        (NewType("Image", bytes), b"\xff", b"\xff"),
        (bool, True, b"true"),
        (Decimal, Decimal("1.10"), b'"1.10"'),
        (tuple[int, str], (1, "a"), b'[1,"a"]'),
        (dict[str, list[Refund]], {"a": [Refund(orderId="b")]}, b'{"a":[{"orderId":"b"}]}'),
    ],
)
def test_value_survives_encoding_with_or_without_its_type(kind, value, data):
    assert Codec(kind).encode(value) == encode_value(value) == data
    assert Codec(kind).decode(data) == value


@pytest.mark.parametrize(
    ("kind", "value"),
    [(Order, "a"), (Order, Order("a", "1")), (Order, None), (Int64Value, StringValue()), (str, 1), (bytes, 1)],
)
def test_value_of_another_type_is_not_encoded(kind, value):
    with pytest.raises(InvalidArgument, check=field("value")):
        Codec(kind).encode(value)


@pytest.mark.parametrize(
    ("kind", "value", "text"),
    [
        (Login, Login(token="hunter2"), "Login.token would not arrive"),
        (OneWayAlias, OneWayAlias(user_id=7), "OneWayAlias.user_id would not arrive"),
        (Doubled, Doubled(cents=1), "Doubled.cents would not arrive"),
        (Basket, Basket([], limit=inf), "Basket.limit would not arrive"),
        (Basket, Basket([nan]), "must be a valid Basket"),
        (Order, GiftOrder("a", 1, "b"), "GiftOrder would not arrive"),
        (Order, {"id": "a", "cents": 1}, "dict would not arrive"),
        (list[Order], [Order("a", 1), GiftOrder("a", 1, "b")], "list[1] would not arrive"),
        (dict[str, Any], {"price": Decimal(1)}, "dict['price'] would not arrive"),
        (Customer, Customer(email="a", credit=Decimal(1)), "['credit'] would not arrive"),
    ],
)
def test_value_that_would_change_is_rejected(kind, value, text):
    with pytest.raises(InvalidArgument, match=re.escape(text), check=field("value")) as caught:
        Codec(kind).encode(value)
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Basket, Basket((1, 2.5), limit=3, note="local")),
        (Customer, Customer(email="A@example.com", session="local", level=1)),
        (dict[int, set[Decimal]], {1: {Decimal("1.10")}}),
        (datetime, datetime(2040, 10, 28, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))),
    ],
)
def test_ordinary_value_is_accepted_although_it_is_not_equal_to_its_copy(kind, value):
    codec = Codec(kind)
    assert isinstance(codec.decode(codec.encode(value)), type(value))


@pytest.mark.parametrize(
    "value", [inf, [nan], {"a": [Login(token="a")]}, [b"\xff"], [Int64Value()], [object()], NewRecord("a"), iter([1])]
)
def test_value_without_a_type_is_checked_by_the_classes_of_its_parts(value):
    with pytest.raises(InvalidArgument, check=field("value")):
        encode_value(value)


@pytest.mark.parametrize("kind", [Order | str, int | Literal["none"], str | bytes, Int64Value | StringValue, Any])
def test_type_with_several_formats_is_rejected(kind):
    with pytest.raises(InvalidArgument, match="leaves a reader to guess", check=field("value")):
        Codec(kind)


@pytest.mark.parametrize("kind", [Order("a", 1), "Order", len, raftmq.Client])
def test_what_is_no_convertible_type_is_rejected(kind):
    with pytest.raises(InvalidArgument, check=field("value")):
        Codec(kind)


def test_only_json_needs_pydantic(monkeypatch):
    monkeypatch.setitem(sys.modules, "pydantic", None)
    assert Codec(str).decode(b"a") == "a"
    assert Codec(Int64Value).decode(b"") == Int64Value()
    with pytest.raises(ModuleNotFoundError, match="extra 'typed'"):
        Codec(Order)


@pytest.mark.parametrize(
    ("options", "method", "own"),
    [
        (ProducerOptions, raftmq.Client.producer, ("topic",)),
        (QueueOptions, raftmq.Client.queue, ("topic", "group")),
        (RequestOptions, raftmq.Requester.request, ("reply",)),
    ],
)
def test_blocking_client_declares_the_options_of_the_asynchronous_one(options, method, own):
    parameters = inspect.signature(method).parameters
    declared = {name: annotation.__forward_arg__ for name, annotation in options.__annotations__.items()}
    assert declared == {name: one.annotation for name, one in parameters.items() if name not in ("self", "value", *own)}


@both_clients
async def test_text_mappings_and_times_are_stored_as_bytes_and_milliseconds(cluster, kind):
    cluster.create("t")
    noon = datetime(2040, 1, 1, 12, tzinfo=UTC)
    record = NewRecord("ü", "k", {"a": "1", "b": b"2"}, noon, expires_at_ms=noon, deliver_after_ms=timedelta(hours=1))

    async def program(client):
        async with block(client.producer("t", linger_ms=timedelta(0))) as producer:
            await done(
                producer.send(*record[:2], 0, *record[2:4], expires_at_ms=noon, deliver_after_ms=timedelta(hours=1))
            )
            await done(producer.send_batch([record], 0))
        await done(client.send_once("t", [record], message_id="m", timeout_ms=timedelta(minutes=1)))
        async with block(client.transaction("x", timeout_ms=timedelta(minutes=1))) as transaction:
            await done(transaction.send("t", *record[:2], 0, *record[2:4]))
        async with block(client.consumer("t", start=0, max_wait_ms=timedelta(seconds=1))) as consumer:
            return [await following(consumer) for _ in range(4)]

    records = await on_client(kind, cluster, program)
    noon_ms = int(noon.timestamp() * 1000)
    assert {record[3:7] for record in records} == {(b"k", "ü".encode(), (("a", b"1"), ("b", b"2")), noon_ms)}
    [once] = [request for request in cluster.requests(rpc_methods.PRODUCE) if request.message_id]
    assert (once.delays_ms, once.records[0].expires_at_ms) == ([3_600_000], noon_ms)


@both_clients
@pytest.mark.parametrize("options", [{"start": 0}, {"group": "g"}])
async def test_consumer_returns_a_record_that_does_not_parse_and_raises_at_its_value(cluster, kind, options):
    cluster.create("t")

    async def program(client):
        async with block(client.producer("t", value=Order)) as producer:
            await done(producer.send(Order("a", 1)))
            await done(producer.send(b"junk"))
            await done(producer.send_batch([NewRecord(Order("b", 2))]))
            with pytest.raises(InvalidArgument, check=field("value")):
                await done(producer.send("text"))
        async with block(client.consumer("t", value=Order, **options)) as consumer:
            return [await following(consumer) for _ in range(3)]

    first, junk, last = await on_client(kind, cluster, program)
    assert (first.value, last.value) == (Order("a", 1), Order("b", 2))
    assert (junk.offset, junk.topic_id) == (1, first.topic_id)
    with pytest.raises(InvalidValue, match="not a valid Order"):
        _ = junk.value


@both_clients
@pytest.mark.parametrize("key_run_max", [1, 10])
async def test_queue_message_that_does_not_parse_is_a_dead_letter_at_once(cluster, client, kind, key_run_max):
    await client.admin.create_topic("t", partitions=1, queue_groups={"g": QueueSettings(ordered_by_key=True)})
    values = [Order("a", 1), b'{"id":"b"}', None, Order("c", 3)]
    await client.send_once("t", [NewRecord(value, "k") for value in values], message_id="m")

    async def program(client):
        seen = []
        async with block(client.queue("t", "g", value=Order, key_run_max=key_run_max)) as worker:
            for _ in range(2):
                async with block(await following(worker)) as message:
                    seen.append(message.value)
        return seen

    assert await on_client(kind, cluster, program) == [Order("a", 1), Order("c", 3)]
    (incomplete, empty), _ = await client.queues.peek("t", "g", 0)
    assert (incomplete.offset, incomplete.reason, empty.offset) == (1, "not a valid Order", 2)
    assert "cents" in incomplete.error
