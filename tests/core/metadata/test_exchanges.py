"""Declaring exchanges and bindings: the events, the rejections with their fields, and the replayed image."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from random import Random

import pytest

from raftmq.core.exchanges import Router
from raftmq.core.metadata import exchanges
from raftmq.core.metadata.events import Event, TopicDeleted
from raftmq.core.metadata.exchanges import (
    Binding,
    BindingAdded,
    BindingRemoved,
    ExchangeDeclared,
    ExchangeDeleted,
    ExchangeKind,
    ExchangeRecord,
    bind,
    declare_exchange,
    delete_exchange,
    unbind,
)
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.records.state_machine import PoisonEntry
from raftmq.errors import (
    AlreadyExists,
    InvalidArgument,
    PreconditionFailed,
    RaftmqError,
    UnknownBinding,
    UnknownExchange,
    UnknownTopic,
)
from tests.support.metadata.image import created, image_of

DIRECT, FANOUT, TOPIC, HEADERS, _ = ExchangeKind
IMAGE = image_of(
    created(1, "orders", 1),
    created(2, "audit", 3),
    ExchangeDeclared("spare", FANOUT, ""),
    ExchangeDeclared("direct", DIRECT, "spare"),
    ExchangeDeclared("topic", TOPIC, ""),
    ExchangeDeclared("headers", HEADERS, ""),
)


def after(image: MetadataImage, decided: Sequence[Event]) -> MetadataImage:
    for event in decided:
        image = image.replay(event)
    return image


def bound(image: MetadataImage, exchange: str, *bindings: Binding) -> MetadataImage:
    for binding in bindings:
        image = after(image, bind(image, exchange, binding))
    return image


def rejection(decide: Callable[[], object]) -> RaftmqError:
    with pytest.raises(RaftmqError) as refused:
        decide()
    assert len(refused.value.message) < 400
    return refused.value


def test_declaring_an_exchange_is_idempotent() -> None:
    wish = ExchangeDeclared("events", TOPIC, "spare")
    decided = declare_exchange(IMAGE, wish)
    assert decided == [ExchangeDeclared("events", TOPIC, "spare")]
    image = after(IMAGE, decided)
    assert image.exchanges["events"] == ExchangeRecord("events", TOPIC, "spare")
    assert declare_exchange(image, wish) == []


def test_an_exchange_and_a_topic_may_share_a_name() -> None:
    assert declare_exchange(IMAGE, ExchangeDeclared("orders", FANOUT)) == [ExchangeDeclared("orders", FANOUT, "")]


@pytest.mark.parametrize(
    ("wish", "error", "field"),
    [
        (ExchangeDeclared("direct", TOPIC, "spare"), AlreadyExists, "name"),
        (ExchangeDeclared("direct", DIRECT, ""), AlreadyExists, "name"),
        (ExchangeDeclared("", FANOUT), InvalidArgument, "name"),
        (ExchangeDeclared("a b", FANOUT), InvalidArgument, "name"),
        (ExchangeDeclared("x" * 250, FANOUT), InvalidArgument, "name"),
        (ExchangeDeclared("..", FANOUT), InvalidArgument, "name"),
        (ExchangeDeclared("__mine", FANOUT), InvalidArgument, "name"),
        (ExchangeDeclared("new", FANOUT, "nope"), UnknownExchange, "alternate_exchange"),
        (ExchangeDeclared("new", FANOUT, "new"), InvalidArgument, "alternate_exchange"),
    ],
)
def test_invalid_exchange_declaration_is_rejected_naming_the_field(
    wish: ExchangeDeclared, error: type[RaftmqError], field: str
) -> None:
    refused = rejection(lambda: declare_exchange(IMAGE, wish))
    assert (type(refused), refused.field) == (error, field)


def test_exchange_and_binding_count_limits_are_enforced(monkeypatch: pytest.MonkeyPatch) -> None:
    for limit, value in (("EXCHANGES_MAX", 4), ("BINDINGS_MAX", 2), ("BINDINGS_TOTAL_MAX", 3)):
        monkeypatch.setattr(exchanges, limit, value)
    too_many = rejection(lambda: declare_exchange(IMAGE, ExchangeDeclared("fifth", FANOUT)))
    assert (type(too_many), too_many.field) == (PreconditionFailed, "name")
    assert declare_exchange(IMAGE, ExchangeDeclared("topic", TOPIC)) == []

    image = bound(IMAGE, "topic", *(Binding(topic="orders", routing_key=key) for key in "ab"))
    full = rejection(lambda: bind(image, "topic", Binding(topic="orders", routing_key="c")))
    assert (type(full), full.field) == (PreconditionFailed, "binding")
    assert bind(image, "topic", Binding(topic="orders", routing_key="b")) == []
    image = bound(image, "spare", Binding(topic="orders"))
    full = rejection(lambda: bind(image, "spare", Binding(topic="audit")))
    assert (type(full), full.field) == (PreconditionFailed, "binding")


def test_bindings_keep_their_order_and_duplicates_are_ignored() -> None:
    first = Binding(topic="orders", routing_key="b")
    second = Binding(exchange="direct", routing_key="a")
    image = bound(IMAGE, "topic", first, second)
    assert image.exchanges["topic"].bindings == (first, second)
    assert bind(image, "topic", first) == []
    decided = unbind(image, "topic", first)
    assert decided == [BindingRemoved("topic", first)]
    assert after(image, decided).exchanges["topic"].bindings == (second,)


@pytest.mark.parametrize(
    ("exchange", "binding", "error", "field"),
    [
        ("nope", Binding(topic="orders"), UnknownExchange, "exchange"),
        ("spare", Binding(), InvalidArgument, "binding"),
        ("spare", Binding(topic="orders", exchange="direct"), InvalidArgument, "binding"),
        ("spare", Binding(topic="nope"), UnknownTopic, "binding.topic"),
        ("spare", Binding(topic="x" * 2**20), UnknownTopic, "binding.topic"),
        ("spare", Binding(exchange="nope"), UnknownExchange, "binding.exchange"),
        ("spare", Binding(topic="__groups"), InvalidArgument, "binding.topic"),
        ("spare", Binding(topic="orders", routing_key="k"), InvalidArgument, "binding.routing_key"),
        ("headers", Binding(topic="orders", routing_key="k"), InvalidArgument, "binding.routing_key"),
        ("direct", Binding(topic="orders", headers=(("a", b""),)), InvalidArgument, "binding.headers"),
        ("topic", Binding(topic="orders", any=True), InvalidArgument, "binding.headers"),
        ("headers", Binding(topic="orders", any=True), InvalidArgument, "binding.headers"),
        ("headers", Binding(topic="orders", headers=(("", b""),)), InvalidArgument, "binding.headers"),
        ("headers", Binding(topic="orders", headers=(("a", b"1"), ("a", b"2"))), InvalidArgument, "binding.headers"),
        ("headers", Binding(topic="orders", headers=(("a", bytes(1025)),)), InvalidArgument, "binding.headers"),
        ("headers", Binding(topic="orders", headers=(("ä" * 129, b""),)), InvalidArgument, "binding.headers"),
        (
            "headers",
            Binding(topic="orders", headers=tuple((str(n), b"") for n in range(17))),
            InvalidArgument,
            "binding.headers",
        ),
        ("direct", Binding(topic="orders", routing_key="ä" * 128), InvalidArgument, "binding.routing_key"),
        ("topic", Binding(topic="orders", routing_key="a*.b"), InvalidArgument, "binding.routing_key"),
        ("topic", Binding(topic="orders", routing_key="a.##"), InvalidArgument, "binding.routing_key"),
        ("topic", Binding(topic="orders", routing_key=".".join("a" * 33)), InvalidArgument, "binding.routing_key"),
    ],
    ids=str,
)
def test_invalid_binding_is_rejected_naming_the_field(
    exchange: str, binding: Binding, error: type[RaftmqError], field: str
) -> None:
    refused = rejection(lambda: bind(IMAGE, exchange, binding))
    assert (type(refused), refused.field) == (error, field)


def test_a_direct_exchange_may_be_bound_with_any_key() -> None:
    assert bind(IMAGE, "direct", Binding(topic="orders", routing_key="a*.#b")) != []


def test_unbinding_an_unknown_binding_is_rejected() -> None:
    image = bound(IMAGE, "topic", Binding(topic="orders", routing_key="a"))
    missing = rejection(lambda: unbind(image, "topic", Binding(topic="orders", routing_key="b")))
    assert (type(missing), missing.field) == (UnknownBinding, "binding")
    assert isinstance(rejection(lambda: unbind(image, "nope", Binding(topic="orders"))), UnknownExchange)


def test_exchange_referenced_by_other_exchanges_is_deleted_only_with_force() -> None:
    image = bound(IMAGE, "topic", Binding(exchange="spare", routing_key="#"), Binding(topic="orders", routing_key="a"))
    refused = rejection(lambda: delete_exchange(image, "spare"))
    assert (type(refused), refused.field) == (PreconditionFailed, "name")
    assert "direct, topic" in refused.message
    hidden = rejection(lambda: delete_exchange(image, "spare", names=lambda _: False))
    assert "as their alternate: 2 more. Unbind" in hidden.message, (
        "a caller who may not see the exchanges gets none of their names"
    )
    decided = delete_exchange(image, "spare", force=True)
    assert decided == [ExchangeDeleted("spare")]
    left = after(image, decided)
    assert "spare" not in left.exchanges
    assert left.exchanges["direct"].alternate == ""
    assert left.exchanges["topic"].bindings == (Binding(topic="orders", routing_key="a"),)
    assert left.exchanges["headers"] is image.exchanges["headers"]


def test_exchange_bound_only_to_itself_is_deleted_without_force() -> None:
    image = bound(IMAGE, "topic", Binding(exchange="topic", routing_key="#"))
    assert delete_exchange(image, "topic") == [ExchangeDeleted("topic")]
    assert isinstance(rejection(lambda: delete_exchange(image, "nope")), UnknownExchange)


def test_deleting_a_topic_removes_its_bindings() -> None:
    kept = Binding(topic="audit", routing_key="#")
    image = bound(IMAGE, "topic", Binding(topic="orders", routing_key="a"), kept)
    left = image.replay(TopicDeleted(1))
    assert left.exchanges["topic"].bindings == (kept,)
    again = left.replay(created(3, "orders", 5))
    assert again.exchanges["topic"].bindings == (kept,)
    # Nothing was bound to this one, so nothing is recompiled.
    assert IMAGE.replay(TopicDeleted(1)).exchanges is IMAGE.exchanges


@pytest.mark.parametrize(
    "event",
    [
        ExchangeDeclared("spare", FANOUT, ""),
        ExchangeDeclared("new", FANOUT, "nope"),
        ExchangeDeleted("nope"),
        BindingAdded("nope", Binding(topic="orders")),
        BindingAdded("spare", Binding(topic="nope")),
        BindingAdded("spare", Binding(exchange="nope")),
        BindingAdded("spare", Binding(topic="orders", exchange="direct")),
        BindingAdded("direct", Binding(topic="orders", routing_key="there already")),
        BindingRemoved("spare", Binding(topic="orders")),
        BindingRemoved("nope", Binding(topic="orders")),
    ],
    ids=str,
)
def test_replaying_an_exchange_event_that_contradicts_the_metadata_raises_a_fatal_error(event: Event) -> None:
    image = bound(IMAGE, "direct", Binding(topic="orders", routing_key="there already"))
    with pytest.raises(PoisonEntry):
        image.replay(event)


def test_metadata_digest_covers_exchanges_and_bindings() -> None:
    image = bound(IMAGE, "direct", Binding(topic="orders", routing_key="a"))
    assert len({IMAGE.digest(), image.digest(), after(image, delete_exchange(image, "topic")).digest()}) == 3
    assert after(image, unbind(image, "direct", Binding(topic="orders", routing_key="a"))).digest() == IMAGE.digest()


# -- labels, and many ------------------------------------------------------------------------------------------------


def test_unbind_without_binding_metadata_removes_all_bindings_that_differ_only_in_their_metadata() -> None:
    plain, one, two = (Binding(topic="orders", routing_key="a", label=label) for label in ("", "1", "2"))
    other = Binding(topic="orders", routing_key="b", label="1")
    image = bound(bound(IMAGE, "direct", one), "topic", one, plain, two, other, one)
    assert image.exchanges["topic"].bindings == (one, plain, two, other)
    assert unbind(image, "topic", two) == [BindingRemoved("topic", two)]
    image = after(image, unbind(image, "topic", plain))
    assert image.exchanges["topic"].bindings == (one, two, other)
    assert isinstance(rejection(lambda: unbind(image, "topic", replace(one, label="3"))), UnknownBinding)
    assert unbind(image, "topic", plain) == [BindingRemoved("topic", one), BindingRemoved("topic", two)]


def test_redeclaring_an_exchange_with_different_metadata_keeps_the_original_metadata() -> None:
    image = after(IMAGE, declare_exchange(IMAGE, ExchangeDeclared("new", FANOUT, label="first")))
    assert declare_exchange(image, ExchangeDeclared("new", FANOUT, label="second")) == []
    assert image.exchanges["new"].label == "first"


@pytest.mark.parametrize("seed", range(10))
def test_binding_indexes_and_router_stay_consistent_under_random_changes(seed: int) -> None:
    rng = Random(seed)
    image = IMAGE
    router = Router(image.exchanges)
    for _ in range(400):
        name, other = rng.choices(["spare", "direct", "topic", "more"], k=2)
        key = "" if name == "spare" else rng.choice(["a", "a.b", "a.*", "#", "#.b"])
        binding = rng.choice([Binding("orders", "", key), Binding("audit", "", key), Binding("", other, key)])
        kind = {"spare": FANOUT, "direct": DIRECT}.get(name, TOPIC)
        alternate = rng.choice(["", other])
        with suppress(RaftmqError):
            if (chance := rng.random()) < 0.55:
                image = bound(image, name, binding)
            elif chance < 0.75:
                image = after(image, unbind(image, name, binding))
            elif chance < 0.93:
                image = after(image, declare_exchange(image, ExchangeDeclared(name, kind, alternate)))
            elif chance < 0.97:
                image = after(image, delete_exchange(image, name, force=True))
            else:
                again = created(image.next_topic_id, "audit", image.next_group_id)
                image = after(image, [TopicDeleted(image.topics["audit"].topic_id), again])
        records = image.exchanges.values()
        ways = {((one.topic, one.exchange), (known.name, one)) for known in records for one in known.bindings}
        assert image.binding_count == len(ways)
        alternates = {(("", known.alternate), (known.name, None)) for known in records if known.alternate}
        assert {(to, way) for to, found in image.ways.items() for way in found} == {*ways, *alternates}
        if rng.random() < 0.4 and name in image.exchanges:
            router = Router(image.exchanges, router)
            assert router.route(name, "a.b") == Router(image.exchanges).route(name, "a.b")


def test_adding_a_binding_does_not_scan_the_existing_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    image = bound(IMAGE, "topic", *(Binding(topic="orders", routing_key=f"k.{number}") for number in range(2_100)))
    router = Router(image.exchanges)
    router.route("topic", "k.1")
    looked_at: list[Binding] = []
    for method in ("__eq__", "__hash__"):
        real = getattr(Binding, method)
        monkeypatch.setattr(Binding, method, lambda *both, real=real: looked_at.append(both[0]) or real(*both))  # type: ignore[func-returns-value]
    image = bound(image, "topic", Binding(topic="audit", routing_key="new"))
    assert Router(image.exchanges, router).route("topic", "new").topics == ("audit",)
    assert len(after(image, [TopicDeleted(2)]).exchanges["topic"].bindings) == 2_100
    assert len(looked_at) < 200
