"""Stores exchanges and bindings in the cluster metadata, and validates requests that change them.

``raftmq.core.exchanges`` uses them to route messages.

Exchanges may be bound to each other in cycles: a router visits each exchange once per message. The topic or exchange
that a binding or an alternate names must exist when the binding is added or the exchange declared, so that a typo is
rejected immediately. When that topic or exchange is deleted, the binding or alternate is removed with it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from enum import IntEnum
from itertools import count
from typing import TYPE_CHECKING, NamedTuple

from raftmq.common.auth.acl_rules import is_internal_topic_name
from raftmq.common.frozen_dataclass import frozen
from raftmq.core.metadata import virtual_hosts
from raftmq.core.metadata.applied_policy import AppliedPolicy
from raftmq.core.metadata.immutable_maps import SharedMap, with_changes, without
from raftmq.core.metadata.incarnations import next_incarnation
from raftmq.core.metadata.validation import check_name, require_consistent, require_present
from raftmq.errors import (
    AlreadyExists,
    InvalidArgument,
    PreconditionFailed,
    UnknownBinding,
    UnknownExchange,
    UnknownTopic,
)

if TYPE_CHECKING:
    from raftmq.core.metadata.image import MetadataImage


class ExchangeKind(IntEnum):
    """The exchange type, which determines how records are matched against bindings.

    The numbers are also used in events and in raftmq.v1.ExchangeKind, and must never change.
    """

    DIRECT = 1
    """A record follows the bindings whose routing key equals its own."""
    FANOUT = 2
    """A record follows every binding."""
    TOPIC = 3
    """A record follows the bindings whose pattern matches its routing key."""
    HEADERS = 4
    """A record follows the bindings whose headers it has: all of them or, with `Binding.any`, at least one."""
    CONSISTENT_HASH = 5
    """A record follows one binding, which a hash of its routing key chooses. A binding's routing key is its weight."""


SNS = "raftmq-sns:"
"""The prefix of the labels in which SNS topics and subscriptions keep their attributes. A binding with such a label
needs a filter or an envelope, which only a publish through SNS applies: see ``exchanges.Route``.
"""


class BindingHeader(NamedTuple):
    name: str
    value: bytes
    """An empty value matches any value."""


@frozen
class Binding:
    """A binding from an exchange to a topic or to another exchange. An exchange has no two equal bindings."""

    topic: str = ""
    exchange: str = ""
    # Invariant: exactly one of the two is set.
    routing_key: str = ""
    headers: tuple[BindingHeader, ...] = ()
    """The headers to match. Each name appears once."""
    any: bool = False
    """The record needs at least one of the headers, not all of them."""
    label: str = ""
    """Opaque data of the binding's creator. It distinguishes bindings but does not affect routing, except for `SNS`."""


class Bindings(Collection[Binding]):
    """The bindings of an exchange in the cluster metadata, in the order in which they were added. Lookups, additions
    and removals stay fast with thousands of bindings.
    """

    __slots__ = ("next_position", "positions")

    positions: SharedMap[Binding, int]
    """Each binding gets a higher position than all earlier ones. Snapshots use this to preserve the order."""
    next_position: int

    def __init__(self, bindings: Iterable[Binding] = ()) -> None:
        if isinstance(bindings, Bindings):
            self.positions = bindings.positions
            self.next_position = bindings.next_position
        else:
            self.positions = SharedMap(dict(zip(dict.fromkeys(bindings), count())))
            self.next_position = len(self.positions)

    @classmethod
    def from_snapshot(cls, positions: Mapping[Binding, int], next_position: int) -> Bindings:
        """Rebuild an exchange's bindings from a metadata snapshot. `positions` maps each binding to its creation
        sequence number, and must be in that order.
        """
        bindings = cls()
        bindings.positions = SharedMap(positions)
        bindings.next_position = next_position
        return bindings

    def __contains__(self, binding: object) -> bool:
        return binding in self.positions

    def __iter__(self) -> Iterator[Binding]:
        return iter(self.positions)

    def __len__(self) -> int:
        return len(self.positions)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Bindings | tuple) and tuple(self) == tuple(other)

    def __repr__(self) -> str:
        return repr(tuple(self))

    def with_changes(self, added: Iterable[Binding] = (), removed: Iterable[Binding] = ()) -> Bindings:
        after = Bindings(self)
        positions = dict(zip(dict.fromkeys(added), count(self.next_position)))
        after.positions = self.positions.with_changes(positions, removed)
        after.next_position += len(positions)
        return after

    def changed_since(self, before: Collection[Binding]) -> list[Binding] | None:
        """Return the bindings that were added or removed since the older set of bindings `before`, in order, or None if
        that is unknown.
        """
        return self.positions.keys_changed_since(before.positions) if isinstance(before, Bindings) else None


@frozen
class ExchangeDeclared:
    """An exchange was created, without bindings."""

    name: str
    kind: ExchangeKind
    alternate: str = ""
    """The exchange that receives the records that no binding matches, or "" if there is none."""
    label: str = ""
    """Opaque data of the client that first declared the exchange."""


@frozen
class ExchangeRecord(ExchangeDeclared):
    """An exchange and its bindings, as stored in the cluster metadata."""

    bindings: Collection[Binding] = ()
    """The bindings, in the order in which they were added."""
    policy: AppliedPolicy | None = None
    incarnation: int = 0
    """It tells this exchange from earlier ones of the same name: see ``incarnations``."""

    @property
    def effective_alternate(self) -> str:
        """The name of the alternate exchange: the one that was declared, or else the one that a policy sets. An
        exchange of that name need not exist.
        """
        return self.alternate or ("" if self.policy is None else self.policy.alternate)


@frozen
class ExchangeRelabelled:
    name: str
    label: str


@frozen
class ExchangeDeleted:
    """An exchange was deleted. Bindings to it are removed, and it is no longer any exchange's alternate."""

    name: str


@frozen
class BindingAdded:
    exchange: str
    binding: Binding


@frozen
class BindingRemoved:
    exchange: str
    binding: Binding


ExchangeEvent = ExchangeDeclared | ExchangeRelabelled | ExchangeDeleted | BindingAdded | BindingRemoved
Destination = tuple[str, str]
"""(topic, exchange), of which one is empty."""
Way = tuple[str, Binding | None]
"""An exchange and its binding to a destination. The binding is None if the destination is its alternate exchange."""
Ways = Mapping[Destination, Mapping[Way, None]]


def replay_exchange(image: MetadataImage, event: ExchangeEvent) -> MetadataImage:
    """Apply an exchange or binding event and return the new metadata. Raises PoisonEntry if it is inconsistent.

    Exchanges that the event does not change remain the same objects, because routers detect changes by identity.
    """
    exchanges = image.exchanges
    match event:
        case ExchangeDeclared(name, kind, alternate, label):
            require_consistent(name not in exchanges and (not alternate or alternate in exchanges), event)
            ways = _with_route(image.ways, ("", alternate), (name, None)) if alternate else image.ways
            record = ExchangeRecord(name, kind, alternate, label, incarnation=next_incarnation(image))
            return replace(image, exchanges=with_changes(exchanges, {name: record}), ways=ways)
        case ExchangeRelabelled(name, label):
            record = replace(require_present(exchanges.get(name), event), label=label)
            return replace(image, exchanges=with_changes(exchanges, {name: record}))
        case ExchangeDeleted(name):
            existing = require_present(exchanges.get(name), event)
            binding_ways: list[Way] = [(name, binding) for binding in existing.bindings]
            alternate_way: list[Way] = [(name, None)] if existing.alternate else []
            image = _without_routes(
                image, dict.fromkeys((*binding_ways, *alternate_way, *image.ways.get(("", name), ())))
            )
            return replace(image, exchanges=without(image.exchanges, [name]))
        case BindingAdded(exchange, binding):
            existing = require_present(exchanges.get(exchange), event)
            require_consistent(
                binding not in existing.bindings and bool(binding.topic) != bool(binding.exchange), event
            )
            require_consistent(
                (binding.topic in image.topics) if binding.topic else (binding.exchange in exchanges), event
            )
            record = replace(existing, bindings=Bindings(existing.bindings).with_changes(added=[binding]))
            return replace(
                image,
                exchanges=with_changes(exchanges, {exchange: record}),
                ways=_with_route(image.ways, (binding.topic, binding.exchange), (exchange, binding)),
                binding_count=image.binding_count + 1,
            )
        case BindingRemoved(exchange, binding):
            require_consistent(binding in require_present(exchanges.get(exchange), event).bindings, event)
            return _without_routes(image, [(exchange, binding)])


def index_routes(exchanges: Iterable[ExchangeRecord]) -> Ways:
    """Build the reverse index from each topic or exchange to the bindings and alternate exchange links into it."""
    ways: dict[Destination, dict[Way, None]] = {}
    for exchange in exchanges:
        if exchange.alternate:
            ways.setdefault(("", exchange.alternate), {})[exchange.name, None] = None
        for binding in exchange.bindings:
            ways.setdefault((binding.topic, binding.exchange), {})[exchange.name, binding] = None
    return SharedMap({destination: SharedMap(destination_ways) for destination, destination_ways in ways.items()})


def without_bindings_to(image: MetadataImage, topic: str) -> MetadataImage:
    """Return the metadata image without the bindings to a deleted topic."""
    return _without_routes(image, image.ways[topic, ""]) if (topic, "") in image.ways else image


def _without_routes(image: MetadataImage, gone: Iterable[Way]) -> MetadataImage:
    """Return the metadata image without the bindings and alternate exchange links in `gone`.

    Each of them must exist and be listed only once.
    """
    by_exchange: dict[str, list[Binding]] = {}
    by_destination: dict[Destination, list[Way]] = {}
    orphans: set[str] = set()
    for way in gone:
        name, binding = way
        unbound = by_exchange.setdefault(name, [])
        if binding is None:
            orphans.add(name)
        else:
            unbound.append(binding)
        destination = ("", image.exchanges[name].alternate) if binding is None else (binding.topic, binding.exchange)
        by_destination.setdefault(destination, []).append(way)
    records = {}
    for name, unbound in by_exchange.items():
        exchange = image.exchanges[name]
        alternate = "" if name in orphans else exchange.alternate
        bindings = Bindings(exchange.bindings).with_changes((), unbound)
        records[name] = ExchangeRecord(
            name, exchange.kind, alternate, exchange.label, bindings, exchange.policy, exchange.incarnation
        )
    unreached = [to for to, ways in by_destination.items() if len(ways) == len(image.ways[to])]
    reached = {to: ways for to, ways in by_destination.items() if len(ways) < len(image.ways[to])}
    left = {to: without(image.ways[to], ways) for to, ways in reached.items()}
    return replace(
        image,
        exchanges=with_changes(image.exchanges, records),
        ways=with_changes(without(image.ways, unreached), left),
        binding_count=image.binding_count - sum(map(len, by_exchange.values())),
    )


def _with_route(ways: Ways, destination: Destination, way: Way) -> Ways:
    return with_changes(ways, {destination: with_changes(ways.get(destination, {}), {way: None})})


ROUTING_KEY_BYTES_MAX = 255
PATTERN_WORDS_MAX = 32
HEADERS_MAX = 16
"""The maximum number of headers in a binding."""
HEADER_NAME_BYTES_MAX = 256
HEADER_VALUE_BYTES_MAX = 1024
"""Limited because every node holds all bindings in memory."""
LABEL_BYTES_MAX = 4096
SNS_LABEL_BYTES_MAX = 32 * 1024
NAME_SHOWN = 100
EXCHANGES_MAX = 20_000
BINDINGS_MAX = 50_000
"""The maximum number of bindings per exchange."""
BINDINGS_TOTAL_MAX = 200_000


def declare_exchange(image: MetadataImage, wanted: ExchangeDeclared) -> list[ExchangeEvent]:
    """Create an exchange. Returns no events if an equal exchange exists, whatever its label.

    Raises InvalidArgument, UnknownExchange (the alternate does not exist), AlreadyExists (an exchange of this name has
    another kind or alternate), or PreconditionFailed (the cluster has too many exchanges).
    """
    check_name(wanted.name, "name", "an exchange")
    virtual_hosts.require_existing(image, wanted.name)
    virtual_hosts.require_same_vhost(wanted.name, wanted.alternate, "alternate_exchange")
    _check_label(wanted.label, "label")
    if wanted.alternate == wanted.name:
        raise InvalidArgument("an exchange cannot be its own alternate exchange", field="alternate_exchange")
    if wanted.alternate:
        _require_exchange(image, wanted.alternate, "alternate_exchange")
    existing = image.exchanges.get(wanted.name)
    if existing is not None:
        if (existing.kind, existing.alternate) == (wanted.kind, wanted.alternate):
            return []
        alternate = f"alternate {existing.alternate!r}" if existing.alternate else "no alternate"
        raise AlreadyExists(
            f"exchange {wanted.name} already exists with kind {existing.kind.name.lower()} and {alternate}",
            field="name",
        )
    if len(image.exchanges) >= EXCHANGES_MAX:
        raise PreconditionFailed(
            f"the cluster has {len(image.exchanges)} exchanges and allows no more: delete some", field="name"
        )
    return [wanted]


def relabel_exchange(image: MetadataImage, name: str, before: str, label: str) -> list[ExchangeEvent]:
    """Replace an exchange's label, an opaque string that the declaring client stores with the exchange.

    Raises InvalidArgument, UnknownExchange, or PreconditionFailed if the current label is neither `before` nor `label`.
    """
    _check_label(label, "label")
    record = _require_exchange(image, name, "name")
    if record.label not in (before, label):
        raise PreconditionFailed(f"the label of exchange {name} was changed by another request", field="replaced_label")
    return [] if record.label == label else [ExchangeRelabelled(name, label)]


def delete_exchange(
    image: MetadataImage, name: str, *, force: bool = False, names: Callable[[str], bool] = lambda _: True
) -> list[ExchangeEvent]:
    """Delete an exchange. Raises UnknownExchange, or PreconditionFailed if other exchanges are bound to it or have it
    as their alternate, and `force` is False.

    `names` returns whether the error message may reveal an exchange's name.
    """
    _require_exchange(image, name, "name")
    users = sorted({user for user, _ in image.ways.get(("", name), ())} - {name})
    if users and not force:
        shown = [user for user in users if names(user)][:5]
        more = [f"{len(users) - len(shown)} more"] if len(users) > len(shown) else []
        raise PreconditionFailed(
            f"other exchanges are bound to {name} or use it as their alternate: {', '.join(shown + more)}. Unbind or "
            "delete them, or force the deletion",
            field="name",
        )
    return [ExchangeDeleted(name)]


def bind(image: MetadataImage, exchange: str, binding: Binding) -> list[ExchangeEvent]:
    """Add a binding. Returns no events if the exchange has an equal binding.

    Raises InvalidArgument, UnknownExchange, UnknownTopic, or PreconditionFailed (there are too many bindings).
    """
    record = _require_exchange(image, exchange, "exchange")
    check_binding(record, binding)
    if binding.exchange:
        _require_exchange(image, binding.exchange, "binding.exchange")
    elif binding.topic not in image.topics:
        raise UnknownTopic(f"there is no topic {binding.topic[:NAME_SHOWN]!r}", field="binding.topic")
    if binding in record.bindings:
        return []
    if len(record.bindings) >= BINDINGS_MAX:
        raise PreconditionFailed(
            f"exchange {exchange} has {len(record.bindings)} bindings and allows no more: bind another exchange to "
            "it, and add further bindings to that one",
            field="binding",
        )
    if image.binding_count >= BINDINGS_TOTAL_MAX:
        raise PreconditionFailed(f"the cluster has reached the limit of {BINDINGS_TOTAL_MAX} bindings", field="binding")
    return [BindingAdded(exchange, binding)]


def replace_binding(image: MetadataImage, exchange: str, before: Binding, binding: Binding) -> list[ExchangeEvent]:
    """Replace the binding `before` with `binding` atomically, so that every publish sees one of them.

    Raises the same errors as ``bind``, and UnknownBinding if neither binding exists.
    """
    bindings = _require_exchange(image, exchange, "exchange").bindings
    if before not in bindings and binding not in bindings:
        raise UnknownBinding(f"exchange {exchange} has no such binding", field="replaced")
    if before not in bindings or before == binding:
        return []
    removed = BindingRemoved(exchange, before)
    return [removed, *bind(replay_exchange(image, removed), exchange, binding)]


def unbind(image: MetadataImage, exchange: str, binding: Binding) -> list[ExchangeEvent]:
    """Remove a binding. Raises UnknownExchange or UnknownBinding.

    If `binding` has no label and does not exist, all bindings that differ from it only by their label are removed. This
    lets clients that know nothing of labels remove them.
    """
    meant = [binding] if binding in _require_exchange(image, exchange, "exchange").bindings else []
    if not meant and not binding.label:
        meant = [
            bound
            for source, bound in image.ways.get((binding.topic, binding.exchange), ())
            if source == exchange and bound is not None and bound.routing_key == binding.routing_key
            and (bound.headers, bound.any) == (binding.headers, binding.any)
        ]  # fmt: skip
    if not meant:
        raise UnknownBinding(f"exchange {exchange} has no such binding", field="binding")
    return [BindingRemoved(exchange, bound) for bound in meant]


def _require_exchange(image: MetadataImage, name: str, field: str) -> ExchangeRecord:
    record = image.exchanges.get(name)
    if record is None:
        raise UnknownExchange(f"there is no exchange {name[:NAME_SHOWN]!r}", field=field)
    return record


def check_binding(exchange: ExchangeRecord, binding: Binding) -> None:
    """Validate a binding, and raise InvalidArgument if it is invalid.

    A routing key or headers that this kind of exchange ignores are an error too, since the caller probably meant
    another kind.
    """
    if bool(binding.topic) == bool(binding.exchange):
        raise InvalidArgument(
            "a binding must have exactly one destination, either a topic or an exchange", field="binding"
        )
    for name, field in ((binding.topic, "binding.topic"), (binding.exchange, "binding.exchange")):
        if is_internal_topic_name(name):
            raise InvalidArgument(f"{name[:50]} is reserved for raftmq's internal use", field=field)
        virtual_hosts.require_same_vhost(exchange.name, name, field)
    kind = exchange.kind
    if kind is ExchangeKind.CONSISTENT_HASH:
        if not weight_of(binding):
            raise InvalidArgument(
                f"{exchange.name} is a consistent-hash exchange, so a binding's routing key must be its weight, an "
                "integer greater than 0",
                field="binding.routing_key",
            )
    elif binding.routing_key and kind not in (ExchangeKind.DIRECT, ExchangeKind.TOPIC):
        raise InvalidArgument(
            f"{exchange.name} is a {kind.name.lower()} exchange, so its bindings cannot have a routing key",
            field="binding.routing_key",
        )
    if (binding.headers or binding.any) and kind is not ExchangeKind.HEADERS:
        raise InvalidArgument(
            f"{exchange.name} is a {kind.name.lower()} exchange, so its bindings cannot match on headers",
            field="binding.headers",
        )
    check_routing_key(binding.routing_key, "binding.routing_key")
    if kind is ExchangeKind.TOPIC and not binding.label:  # AMQP clients may bind any key, such as "C#.jobs"
        check_pattern(binding.routing_key)
    if binding.any and not binding.headers:
        raise InvalidArgument(
            "a binding that matches on any one header (x-match=any) must list at least one header",
            field="binding.headers",
        )
    _check_headers(binding)
    _check_label(binding.label, "binding.label")


def weight_of(binding: Binding) -> int:
    """Return the weight of a binding of a consistent-hash exchange, or 0 if its routing key is not one."""
    key = binding.routing_key
    return int(key) if key.isascii() and key.isdigit() and len(key) <= ROUTING_KEY_BYTES_MAX else 0


def _check_label(label: str, field: str) -> None:
    size = len(label.encode())
    most = SNS_LABEL_BYTES_MAX if label.startswith(SNS) else LABEL_BYTES_MAX
    if size > most:
        raise InvalidArgument(f"a label must be at most {most} bytes long, not {size}", field=field)


def check_routing_key(routing_key: str, field: str) -> None:
    """Raise InvalidArgument if the routing key is too long."""
    size = len(routing_key.encode())
    if size > ROUTING_KEY_BYTES_MAX:
        raise InvalidArgument(
            f"a routing key must be at most {ROUTING_KEY_BYTES_MAX} bytes long, not {size}", field=field
        )


def check_pattern(pattern: str) -> None:
    """Raise InvalidArgument if a pattern has too many words, or a wildcard within a word."""
    words = pattern.split(".")
    if len(words) > PATTERN_WORDS_MAX:
        raise InvalidArgument(
            f"a binding pattern must have at most {PATTERN_WORDS_MAX} words, not {len(words)}",
            field="binding.routing_key",
        )
    if any(len(word) > 1 and ("*" in word or "#" in word) for word in words):
        raise InvalidArgument("the wildcards '*' and '#' must be whole words between dots", field="binding.routing_key")


def _check_headers(binding: Binding) -> None:
    names = [name for name, _ in binding.headers]
    if len(names) > HEADERS_MAX:
        raise InvalidArgument(
            f"a binding must have at most {HEADERS_MAX} headers, not {len(names)}", field="binding.headers"
        )
    if len(set(names)) < len(names):
        raise InvalidArgument("a binding must not list the same header twice", field="binding.headers")
    for name, value in binding.headers:
        if not 1 <= len(name.encode()) <= HEADER_NAME_BYTES_MAX:
            raise InvalidArgument(
                f"a header name must be 1 to {HEADER_NAME_BYTES_MAX} bytes long", field="binding.headers"
            )
        if len(value) > HEADER_VALUE_BYTES_MAX:
            raise InvalidArgument(
                f"a header value must be at most {HEADER_VALUE_BYTES_MAX} bytes long, not {len(value)}",
                field="binding.headers",
            )
