"""Translates the definitions of one virtual host into an import plan. This module does no I/O.

Queues, exchanges and bindings become exactly what the AMQP listener creates from the same declarations, so applications
can redeclare them. The plan also has the effects of the policies on each of them, in case the cluster must not or
will not store the policies. These change only settings, because an added argument would make the application's
declaration differ.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field, replace
from functools import cached_property
from typing import Any

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.virtual_hosts import DEFAULT_VHOST, VirtualHost, local_name
from raftmq.core.metadata.applied_policy import AppliedPolicy
from raftmq.core.metadata.exchanges import Binding, ExchangeKind, ExchangeRecord, check_binding
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.policies import PolicySet, index_policies, matching_policies
from raftmq.core.metadata.policy_definitions import (
    ALTERNATE_EXCHANGE,
    DEAD_LETTER_EXCHANGE,
    EXCHANGE,
    decode,
    effective_arguments,
    may_dead_letter_to_any_queue,
)
from raftmq.core.metadata.virtual_hosts import QUEUE_TYPES
from raftmq.errors import InvalidArgument
from raftmq.protocols.amqp import declarations
from raftmq.protocols.amqp.declarations import BUILT_IN, WITHOUT_EFFECT, Declaration, to_queue_group_settings
from raftmq.protocols.amqp.wire.errors import AmqpError
from raftmq.protocols.amqp.wire.field_tables import SHORT_BYTES_MAX
from raftmq.server.definitions.rabbitmq.export_schema import (
    VOID,
    Definitions,
    ExportedBinding,
    ExportSection,
    QueueOrExchange,
    VhostObject,
    VhostSettings,
)
from raftmq.server.definitions.rabbitmq.policies import convert_policies

TEMPORARY = "they are temporary, so applications declare them when they connect"
NOT_NEEDED = "these RabbitMQ storage options are not needed: raftmq replicates all durable queues on disk"
UNKNOWN = "raftmq does not support them, and rejects declarations that use them"
NO_EQUAL = "raftmq has no equivalent"
LOOSE = "their source or destination was skipped, or does not exist"
_NO_ALTERNATE = "the alternate exchange is not imported, or would form a cycle"
_ONLY_IMPORTED_QUEUES = (
    "a policy cannot dead-letter to the default exchange without a routing key, so only the imported queues do; "
    "declare later ones with x-dead-letter-exchange"
)
_DEAD_EXCHANGE = "x-dead-letter-exchange"
_DEAD_KEY = "x-dead-letter-routing-key"
_OF_VHOST = ("queues", "exchanges", "bindings", "policies", "operator_policies", "parameters")
_ABOUT_THE_FILE = frozenset({
    "rabbit_version", "rabbitmq_version", "product_name", "product_version", "rabbitmq_definition_format",
    "original_cluster_name", "original_vhost_name", "explanation",
})  # fmt: skip
"""The keys that describe the export itself, and define nothing."""


class Remarks(dict[tuple[str, str], dict[str, None]]):
    """Collects object names for the import report, grouped by object type and remark."""

    def add(self, what: str, why: str, *names: str) -> None:
        if names:
            self.setdefault((what, why), {}).update(dict.fromkeys(names))

    def lines(self) -> list[str]:
        return [f"{what} {', '.join(names)}: {why}" for (what, why), names in self.items()]

    def add_unused_keys(self, item: ExportSection, title: str) -> None:
        self.add("keys", NO_EQUAL, *(f"{key} of {title}" for key in item.unused_keys()))


@frozen
class Queue:
    """A queue to import, with and without the effects of its policies."""

    declared: Declaration
    governed: Declaration
    """The declaration, including the arguments that policies add."""
    own: Declaration
    """The declaration, including only the arguments that the cluster's policies cannot add."""
    vhost: VirtualHost = DEFAULT_VHOST
    as_quorum: Queue | None = field(default=None, compare=False)
    """If the file leaves the type open, the queue to import into a virtual host whose default type is quorum."""

    def without_policy_effects(self) -> Queue:
        return replace(self, governed=self.own, as_quorum=self.as_quorum and self.as_quorum.without_policy_effects())

    @property
    def unused_ms(self) -> int:
        return int(self.governed.arguments.get("x-expires", 0))

    @property
    def policy_overrides(self) -> dict[str, Any]:
        """The raftmq queue settings that RabbitMQ policies override."""
        own_settings = asdict(to_queue_group_settings(self.declared, self.vhost))
        governed = asdict(to_queue_group_settings(self.governed, self.vhost))
        return {name: value for name, value in governed.items() if value != own_settings[name]}


@frozen
class Exchange:
    """An exchange to import."""

    declared: Declaration
    alternate: str = ""
    """The alternate exchange, which precedes this one in the plan."""


@dataclass
class Plan:
    """The queues, exchanges and bindings to import, keyed by their names in raftmq."""

    vhost: VirtualHost = DEFAULT_VHOST
    """The virtual host of the cluster in which they are created."""
    default_queue_type: str = ""
    queues: dict[str, Queue] = field(default_factory=dict)
    exchanges: dict[str, Exchange] = field(default_factory=dict)
    bindings: dict[tuple[str, Binding], ExportedBinding] = field(default_factory=dict)
    """The exported bindings, keyed by their exchange and their form in raftmq."""
    external_bindings: list[ExportedBinding] = field(default_factory=list)
    """The bindings whose source or destination is not in the file, and so must exist in the cluster."""
    left_out: Remarks = field(default_factory=Remarks)
    changed: Remarks = field(default_factory=Remarks)
    """The objects that are imported, but may behave differently in raftmq."""
    policies: list[PolicySet] = field(default_factory=list)
    """The policies, in the order in which they must be stored."""

    @cached_property
    def _image_with_policies(self) -> MetadataImage:
        return MetadataImage(ranked_policies=index_policies(self.policies))

    def policy_of(self, name: str, kind: str) -> AppliedPolicy | None:
        """Return the imported RabbitMQ policies that apply to an exchange, or to a queue of the type `kind`."""
        return matching_policies(self._image_with_policies, self.vhost.prefix, name, kind)

    def undo_policy_effects(self) -> None:
        """Undo the effects of RabbitMQ policies on the queues and exchanges to import, because the cluster will apply
        the imported policies itself.
        """
        self.queues = {key: queue.without_policy_effects() for key, queue in self.queues.items()}
        self.left_out.pop(("keys of policies", _NO_ALTERNATE), None)
        for key, exchange in self.exchanges.items():
            if ALTERNATE_EXCHANGE not in exchange.declared.arguments:
                self.exchanges[key] = replace(exchange, alternate="")


def plan_vhost_import(definitions: Definitions, vhost: str, into: VirtualHost | None = None) -> Plan:
    """Plan the import of the file's virtual host `vhost`, by default into the virtual host of the same name."""
    return _Planner(definitions, vhost, into or VirtualHost(vhost)).plan()


def plan_vhost_imports(definitions: Definitions, vhosts: Mapping[str, VirtualHost]) -> list[Plan]:
    """Plan the import of several virtual hosts. `vhosts` maps their names in the file to those of the cluster."""
    parts = defaultdict[str | None, list[tuple[str, VhostObject]]](list)
    for kind in _OF_VHOST:
        for item in getattr(definitions, kind):
            parts[item.vhost].append((kind, item))
    plans = []
    default = default_target_vhost(vhosts)
    exported = {vhost.name: [vhost] for vhost in definitions.vhosts}
    top_level: dict[str, Any] = {key: getattr(definitions, key) for key in VhostSettings.model_fields}
    for name, into in vhosts.items():
        things = [*parts[name], *(parts[None] if into == default else ())]
        lists: dict[str, Any] = {kind: [item for its_kind, item in things if its_kind == kind] for kind in _OF_VHOST}
        lists |= {"vhosts": exported.get(name, []), **(top_level if into == default else {})}
        plans.append(plan_vhost_import(Definitions.model_construct(**lists), name, into))
    return plans


def skipped_global_definitions(definitions: Definitions) -> Remarks:
    """Return what is skipped of the parts of the file that belong to no virtual host and no user."""
    left_out = Remarks()
    left_out.add("keys", NO_EQUAL, *(key for key in definitions.unused_keys() if key not in _ABOUT_THE_FILE))
    names = (parameter.name for parameter in definitions.global_parameters if parameter.name != "internal_cluster_id")
    left_out.add("global parameters", NO_EQUAL, *names)
    return left_out


def default_target_vhost(vhosts: Mapping[str, VirtualHost]) -> VirtualHost:
    """Return the virtual host into which to import objects that have no ``vhost`` field, as in RabbitMQ's export of a
    single virtual host.
    """
    return vhosts.get("/") or next(iter(vhosts.values()))


class _Planner:
    def __init__(self, definitions: Definitions, vhost: str, into: VirtualHost) -> None:
        self._definitions = definitions
        self._vhost = vhost
        self._to_broker_name = into.broker_name
        self._plan = Plan(into)
        self._report_skipped = self._plan.left_out.add
        self._exchanges = {self._to_broker_name(name): Declaration(name, type=kind) for name, kind in BUILT_IN.items()}
        """All exchanges that the plan may need."""
        self._default_queue_type = ""
        """The default queue type in the file, which raftmq may not support."""
        self._keyless_dead_letter_policies: set[str] = set()
        """The names of the policies that dead-letter to the default exchange without a routing key."""

    def _in_this_vhost[P: VhostObject](self, things: Iterable[P]) -> list[P]:
        return [item for item in things if item.vhost in (None, self._vhost)]

    def plan(self) -> Plan:
        definitions = self._definitions
        self._plan_vhost_settings()
        for is_operator, policies in ((False, definitions.policies), (True, definitions.operator_policies)):
            converted_policies = convert_policies(
                self._in_this_vhost(policies), self._plan.vhost, self._report_skipped, is_operator=is_operator
            )
            self._plan.policies += converted_policies
        for policy in self._in_this_vhost(definitions.policies):
            if may_dead_letter_to_any_queue(policy.definition):
                self._keyless_dead_letter_policies.add(policy.name)
                self._plan.changed.add("policies", _ONLY_IMPORTED_QUEUES, policy.name)
        for queue in self._in_this_vhost(definitions.queues):
            self._queue(queue)
        for exchange in self._in_this_vhost(definitions.exchanges):
            self._plan_exchange(exchange)
        for key, declared in self._exchanges.items():
            if local_name(key) not in BUILT_IN or self._alternate_exchange(declared):
                self._add_exchange(key)
        for bound in self._in_this_vhost(definitions.bindings):
            self._plan_binding(bound)
        self._report_unsupported()
        self._report_unused_keys()
        return self._plan

    def _plan_vhost_settings(self) -> None:
        named = [vhost for vhost in self._definitions.vhosts if vhost.name == self._vhost]
        for vhost in named:
            self._plan.left_out.add_unused_keys(vhost, f"virtual host {vhost.name}")
        self._default_queue_type = next(
            (holder.queue_type for holder in (*named, self._definitions) if holder.queue_type), ""
        )
        if self._default_queue_type in QUEUE_TYPES:
            self._plan.default_queue_type = self._default_queue_type
        elif self._default_queue_type:
            self._report_skipped(
                "default queue types", f"it must be {' or '.join(QUEUE_TYPES)}", self._default_queue_type
            )

    def _report_unused_keys(self) -> None:
        definitions = self._definitions
        report = self._plan.left_out.add_unused_keys
        for kind, things in (("queue", definitions.queues), ("exchange", definitions.exchanges)):
            for item in self._in_this_vhost(things):
                report(item, f"{kind} {item.name}")
        for policy in self._in_this_vhost([*definitions.policies, *definitions.operator_policies]):
            report(policy, f"policy {policy.name}")
        for bound in self._in_this_vhost(definitions.bindings):
            report(bound, f"binding {bound}")

    def _report_unsupported(self) -> None:
        definitions = self._definitions
        leave_out = self._report_skipped
        for parameter in self._in_this_vhost(definitions.parameters):
            why = (
                "use 'raftmq rabbitmq move --follow' to move a queue's messages continuously"
                if parameter.component == "shovel"
                else NO_EQUAL
            )
            leave_out(f"{parameter.component} parameters", why, parameter.name)

    def _is_name_available(self, resource: QueueOrExchange, what: str, existing: Mapping[str, object]) -> bool:
        if not 0 < len(resource.name.encode()) <= SHORT_BYTES_MAX:
            self._report_skipped(what, f"a name must be 1 to {SHORT_BYTES_MAX} bytes long", resource.name)
        elif resource.name.startswith("amq."):
            self._report_skipped(what, "names that begin with amq. are reserved", resource.name)
        elif self._to_broker_name(resource.name) in existing:
            self._report_skipped(what, "another entry in the file maps to the same name in raftmq", resource.name)
        else:
            return True
        return False

    # -- queues ------------------------------------------------------------------------------------------------------

    def _queue(self, queue: QueueOrExchange) -> None:
        kind = queue.arguments.get("x-queue-type")
        kind = kind if kind not in (None, VOID) else queue.type or self._default_queue_type
        is_open = kind == "" and queue.arguments.get("x-queue-type") != ""
        if not queue.durable or queue.auto_delete:
            self._report_skipped("queues", TEMPORARY, queue.name)
        elif kind not in ("classic", "quorum", "stream") and not is_open:
            self._report_skipped("queues", f"the queue type {kind} is not supported", queue.name)
        elif self._is_name_available(queue, "queues", self._plan.queues):
            planned = self._queue_of_type(queue, kind or "classic")
            if is_open:
                planned = replace(planned, as_quorum=self._queue_of_type(queue, "quorum"))
            self._plan.queues[self._to_broker_name(queue.name)] = planned

    def _queue_of_type(self, queue: QueueOrExchange, kind: str) -> Queue:
        arguments = {name: value for name, value in queue.arguments.items() if name != "x-queue-type"}
        if kind != "classic" or queue.arguments.get("x-queue-type") == kind:
            arguments["x-queue-type"] = kind
        declared = self._to_declaration(queue.name, self._supported_arguments(arguments, queue.name))
        own_arguments = governed = declared.arguments
        if (policy := self._plan.policy_of(queue.name, kind)) is not None:
            definition = decode(policy.definition)
            if policy.name in self._keyless_dead_letter_policies and DEAD_LETTER_EXCHANGE not in definition:
                own_arguments = {_DEAD_EXCHANGE: "", **own_arguments}
            governed = effective_arguments(own_arguments, definition)
            if _DEAD_EXCHANGE not in governed:
                governed.pop(_DEAD_KEY, None)
        return Queue(
            declared,
            replace(declared, arguments=governed),
            replace(declared, arguments=own_arguments),
            self._plan.vhost,
        )

    def _to_declaration(self, name: str, arguments: Mapping[str, Any]) -> Declaration:
        usable = {key: value for key, value in arguments.items() if key != _DEAD_KEY or _DEAD_EXCHANGE in arguments}
        if len(usable) < len(arguments):
            self._report_skipped("arguments", "the queue has no dead-letter exchange", f"{_DEAD_KEY} of {name}")
        return declarations.parse_queue_declaration(name, True, False, False, usable)

    def _supported_arguments(self, arguments: Mapping[str, Any], queue: str) -> dict[str, Any]:
        """Return the valid queue arguments, and report those that are invalid or have no effect."""
        supported = {}
        beside = {"x-queue-type": "stream"} if arguments.get("x-queue-type") == "stream" else {_DEAD_EXCHANGE: ""}
        for name, value in arguments.items():
            value = int(value) if isinstance(value, float) and value.is_integer() else value  # as some tools write them
            shown = f"{name}={value!r} of {queue}"
            try:
                taken = declarations.parse_queue_declaration(queue, True, False, False, {**beside, name: value})
            except AmqpError:
                self._report_skipped("arguments", UNKNOWN, shown)
                continue
            supported[name] = value
            if name not in taken.arguments:
                self._report_skipped("arguments", NOT_NEEDED if name in WITHOUT_EFFECT else NO_EQUAL, shown)
        return supported

    # -- exchanges ---------------------------------------------------------------------------------------------------

    def _plan_exchange(self, exchange: QueueOrExchange) -> None:
        if exchange.name in BUILT_IN or not exchange.name:
            shown = (f"{name}={value!r} of {exchange.name}" for name, value in exchange.arguments.items())
            self._report_skipped("arguments", "a built-in exchange has none", *shown)
            return
        if not exchange.durable:
            self._report_skipped("exchanges", TEMPORARY, exchange.name)
        elif self._is_name_available(exchange, "exchanges", self._exchanges):
            arguments = {
                name: value for name, value in exchange.arguments.items() if _is_valid_exchange_argument(name, value)
            }
            try:
                declared = self._exchanges[self._to_broker_name(exchange.name)] = (
                    declarations.parse_exchange_declaration(
                        exchange.name, exchange.type, True, exchange.auto_delete, exchange.internal, arguments
                    )
                )
            except AmqpError as error:
                self._report_skipped("exchanges", str(error).partition(" - ")[2], exchange.name)
                return
            for name, value in exchange.arguments.items():
                if name not in declared.arguments:
                    self._report_skipped("arguments", NO_EQUAL, f"{name}={value!r} of {exchange.name}")

    def _alternate_exchange(self, exchange: Declaration) -> str:
        """Return the alternate exchange that the exchange's arguments or its policy name."""
        policy = self._plan.policy_of(exchange.name, EXCHANGE)
        given = {} if policy is None else decode(policy.definition)
        return self._to_broker_name(str(exchange.arguments.get(ALTERNATE_EXCHANGE, given.get(ALTERNATE_EXCHANGE, ""))))

    def _add_exchange(self, key: str) -> None:
        """Add an exchange to the plan, after the chain of alternate exchanges that it depends on."""
        planned = self._plan.exchanges
        chain = {}
        while key in self._exchanges and key not in planned and key not in chain:
            chain[key] = self._alternate_exchange(self._exchanges[key])
            key = chain[key]
        for key, alternate in reversed(chain.items()):
            exchange = Exchange(self._exchanges[key])
            if alternate in planned:
                exchange = replace(exchange, alternate=alternate)
            elif alternate not in ("", key) and ALTERNATE_EXCHANGE not in exchange.declared.arguments:
                # If the alternate were an argument, the AMQP listener would find it in the label later.
                self._report_skipped(
                    "keys of policies", _NO_ALTERNATE, f"{ALTERNATE_EXCHANGE}={alternate} for {exchange.declared.name}"
                )
            planned[key] = exchange

    # -- bindings ----------------------------------------------------------------------------------------------------

    def _plan_binding(self, bound: ExportedBinding) -> None:
        source = self._to_broker_name(bound.source)
        to = self._to_broker_name(bound.destination)
        if not source:
            return  # every queue is bound to the default exchange
        to_queue = bound.destination_type == "queue"
        ends = (
            ("exchange", bound.source, source in self._exchanges),
            (bound.destination_type, bound.destination, to in (self._plan.queues if to_queue else self._exchanges)),
        )
        absent = [(kind, name) for kind, name, is_planned in ends if not is_planned]
        if any(end in self._listed or end[1].startswith("amq.") for end in absent):
            self._report_skipped("bindings", LOOSE, str(bound))
            return
        if source in self._exchanges:
            try:
                binding = convert_binding(bound, self._exchanges[source].kind, self._plan.vhost)
            except ValueError as error:
                self._report_skipped("bindings", str(error), str(bound))
                return
            if not absent:
                self._plan.bindings[source, binding] = bound
        if VOID in bound.arguments.values():
            why = f'"{VOID}" matches any value, because RabbitMQ exports a header without a value that way'
            self._plan.changed.add("bindings", why, str(bound))
        self._add_exchange(source)
        self._add_exchange("" if to_queue else to)
        if absent:
            self._plan.external_bindings.append(bound)

    @cached_property
    def _listed(self) -> set[tuple[str, str]]:
        """The kind and name of each queue and exchange in the file, including those that are skipped."""
        lists = ("queue", self._definitions.queues), ("exchange", self._definitions.exchanges)
        return {(kind, item.name) for kind, items in lists for item in self._in_this_vhost(items)}


def convert_binding(bound: ExportedBinding, kind: ExchangeKind, vhost: VirtualHost) -> Binding:
    """Return the binding that raftmq stores for a source of the given kind. Raises ValueError."""
    arguments = {name: None if value == VOID else value for name, value in bound.arguments.items()}
    to = vhost.broker_name(bound.destination)
    topic, exchange = (to, "") if bound.destination_type == "queue" else ("", to)
    try:
        binding = declarations.build_binding(kind, bound.routing_key, arguments, topic=topic, exchange=exchange)
        check_binding(ExchangeRecord(vhost.broker_name(bound.source), kind), binding)
    except (AmqpError, InvalidArgument, OverflowError) as error:
        raise ValueError(str(error)) from None
    return binding


def _is_valid_exchange_argument(name: str, value: Any) -> bool:
    try:
        declarations.parse_exchange_declaration("", "direct", True, False, False, {name: value})
    except AmqpError:
        return False
    return True
