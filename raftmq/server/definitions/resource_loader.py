"""Turns a definitions file into resources, in the order in which they can be created."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from copy import deepcopy
from dataclasses import replace
from functools import partial
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

from google.protobuf.message import Message

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import Rule, operation_names, rule_from_proto, rule_to_proto
from raftmq.common.virtual_hosts import VirtualHost
from raftmq.config.default_paths import ConfigError
from raftmq.core.metadata import users
from raftmq.core.metadata.feature_gates import IGNORED_ARGUMENTS
from raftmq.core.metadata.policy_definitions import CLASSIC, QUORUM
from raftmq.core.metadata.validation import check_name
from raftmq.definitions.passwords import Password
from raftmq.definitions.resources import (
    Existing,
    Resource,
    acl_identities,
    binding_identity,
    constant_request_factory,
    exchange_settings,
    user_resource,
    without_ignored_arguments,
)
from raftmq.errors import RaftmqError
from raftmq.protocols.amqp import declarations
from raftmq.protocols.amqp.declarations import Declaration, to_broker_name
from raftmq.protocols.amqp.topology import create_topic_request
from raftmq.protocols.amqp.wire.errors import AmqpError
from raftmq.server.definitions.file_schema import (
    AclDefinition,
    BindingDefinition,
    ExchangeDefinition,
    QueueDefinition,
    TopicDefinition,
    UserDefinition,
    VhostDefinition,
    read_definitions,
)
from raftmq.settings import QUEUE_GROUP_SETTINGS, TOPIC_SETTINGS
from raftmq.v1 import admin_pb2, exchanges_pb2, queue_pb2, rules_pb2


def load_resources(file: Path) -> list[Resource]:
    """Read a definitions file and the passwords that it names. Raises ConfigError with all problems found."""
    definitions = read_definitions(file)
    resources = list[Resource]()
    problems = list[str]()

    def add(path: str, loaded: Iterable[Resource]) -> None:
        try:
            resources.extend(loaded)
        except RaftmqError as error:
            problems.append(f"{path}: {error.message}")
        except (ValueError, AmqpError) as error:
            problems.append(f"{path}: {error}")

    topics = definitions.topics
    exchanges = definitions.exchanges
    dead_letter_topics = {
        name: [target for group in topic.queue_groups.values() if (target := group.get("dead_letter_topic"))]
        for name, topic in topics.items()
    }
    for name, vhost in definitions.vhosts.items():
        add(f"vhosts.{name}", vhost_resources(name, _stated_queue_type(vhost)))
    queue_type = _stated_queue_type(definitions.vhosts.get("/", VhostDefinition()))
    for name, user in definitions.users.items():
        add(f"users.{name}", _user_resources(name, user))
    for position, acl in enumerate(definitions.acls):
        add(f"acls[{position}]", _acl_resources(acl))
    for name in _sort_by_dependencies({name: [exchange.alternate] for name, exchange in exchanges.items()}, file):
        add(f"exchanges.{name}", _exchange_resources(name, exchanges[name]))
    for name, queue in definitions.queues.items():
        add(f"queues.{name}", _queue(name, queue, queue_type, is_topic=to_broker_name(name) in topics))
    holds_dead_letters = {target for targets in dead_letter_topics.values() for target in targets}
    for name in _sort_by_dependencies(dead_letter_topics, file):
        add(f"topics.{name}", _topic_resources(name, topics[name], holds_dead_letters=name in holds_dead_letters))
    for name, exchange in exchanges.items():
        for position, binding in enumerate(exchange.bindings):
            add(f"exchanges.{name}.bindings[{position}]", _binding_resources(name, binding))
    if problems:
        raise ConfigError(str(file), problems)
    return resources


def _stated_queue_type(vhost: VhostDefinition) -> str:
    return vhost.default_queue_type if "default_queue_type" in vhost.model_fields_set else ""


def _sort_by_dependencies(dependencies: Mapping[str, list[str]], file: Path) -> list[str]:
    """Sort resource keys topologically, so that each resource comes after the resources that it refers to."""
    try:
        return [name for name in TopologicalSorter(dependencies).static_order() if name in dependencies]
    except CycleError as error:
        raise ConfigError(
            str(file), [f"these resources refer to each other in a cycle: {' -> '.join(error.args[1])}"]
        ) from None


def vhost_resources(name: str, default_queue_type: str) -> Iterator[Resource]:
    """Yield a virtual host and its default queue type unless that is empty."""
    if name != "/":
        creation = admin_pb2.CreateVirtualHostRequest(name=name)
        yield Resource(
            f"virtual host {name}", ("vhost", name), rpc_methods.CREATE_VIRTUAL_HOST, constant_request_factory(creation)
        )
    if default_queue_type:
        yield Resource(
            f"default queue type of virtual host {name}",
            ("default queue type", name),
            rpc_methods.ALTER_VIRTUAL_HOST,
            constant_request_factory(
                admin_pb2.AlterVirtualHostRequest(name=name, default_queue_type=default_queue_type)
            ),
            {"default_queue_type": default_queue_type},
            is_default=default_queue_type == CLASSIC,
        )


def _user_resources(name: str, user: UserDefinition) -> Iterator[Resource]:
    users.check_name(name, "name")
    yield user_resource(name, Password(user.password()))


def _acl_resources(acl: AclDefinition) -> Iterator[Resource]:
    for rule in acl.rules():
        rule_from_proto(rule_to_proto(rule), "acl")  # This validates the names.
        yield acl_resource(rule)


def acl_resource(rule: Rule) -> Resource:
    effects = [
        f"{word} {','.join(operation_names(bits))}"
        for word, bits in (("allow", rule.allow), ("deny", rule.deny))
        if bits
    ]
    return Resource(
        f"ACL for {rule.user} on {rule.resource.name.lower()} {rule.name} ({'; '.join(effects)})",
        ("acls", *acl_identities(rule)),
        rpc_methods.ADD_RULES,
        constant_request_factory(rules_pb2.AddRulesRequest(rules=[rule_to_proto(rule)])),
    )


def _exchange_resources(name: str, exchange: ExchangeDefinition) -> Iterator[Resource]:
    check_name(key := to_broker_name(name), "name", "an exchange")
    kind = exchanges_pb2.ExchangeKind.Value(f"EXCHANGE_KIND_{exchange.type.upper()}")
    request = exchanges_pb2.DeclareExchangeRequest(
        name=key, kind=kind, alternate_exchange=to_broker_name(exchange.alternate)
    )
    settings = exchange_settings(request.kind, request.alternate_exchange)
    yield Resource(
        f"exchange {name}", ("exchange", key), rpc_methods.DECLARE_EXCHANGE, constant_request_factory(request), settings
    )


def _binding_resources(source: str, binding: BindingDefinition) -> Iterator[Resource]:
    request = exchanges_pb2.BindRequest(exchange=to_broker_name(source), brief=True)
    message = request.binding
    if binding.exchange:
        message.exchange = to_broker_name(binding.exchange)
    else:
        message.topic = binding.topic or to_broker_name(binding.queue)
    message.routing_key = binding.routing_key
    message.match = exchanges_pb2.HEADER_MATCH_ANY if binding.match == "any" else exchanges_pb2.HEADER_MATCH_ALL
    for name, value in binding.headers.items():
        message.headers.add(name=name, value=value.encode())
    title = f"binding {source} -> {binding.topic or binding.queue or binding.exchange} {binding.routing_key}".rstrip()
    yield Resource(
        title, binding_identity(request.exchange, message), rpc_methods.BIND, constant_request_factory(request)
    )


def _queue(name: str, queue: QueueDefinition, default_type: str, *, is_topic: bool) -> Iterator[Resource]:
    """Yield a durable queue, as ``queue.declare`` would create it."""
    if is_topic:
        raise ValueError("a topic in this file has the same name, and queues share a namespace with topics")
    check_name(key := to_broker_name(name))
    declared = declarations.parse_queue_declaration(name, True, False, False, dict(queue.arguments))
    as_quorum = None if default_type else declarations.with_default_queue_type(declared, QUORUM)
    yield queue_resource(name, key, declarations.with_default_queue_type(declared, default_type), as_quorum)


def queue_resource(name: str, key: str, declared: Declaration, as_quorum: Declaration | None = None) -> Resource:
    """Return a durable queue or a stream that is reported as `name`, and stored as the topic `key`.

    If the file leaves the type open, `as_quorum` is the queue for a virtual host whose default type is quorum.
    """
    return replace(_exact_queue(name, key, declared), resolve=partial(_resolve_queue, name, key, declared, as_quorum))


def _resolve_queue(
    name: str, key: str, declared: Declaration, as_quorum: Declaration | None, existing: Existing
) -> Resource:
    """Give a queue the default type of its virtual host. An existing classic queue may be older than that default."""
    vhost = existing.get(("default queue type", VirtualHost.from_broker_name(key).name), {})
    wanted = as_quorum if as_quorum is not None and vhost.get("default_queue_type") == QUORUM else declared
    resource = _exact_queue(name, key, wanted)
    exists = _queue_exists(key, wanted, existing) or _queue_exists(key, declared, existing)
    return replace(resource, settings={}) if exists else resource


def _queue_exists(key: str, declared: Declaration, existing: Existing) -> bool:
    """Return whether the cluster has the queue as it would export it.

    A queue that was declared on a topic of another protocol has no label, and so no arguments.
    """
    if (topic := existing.get(("topic", key))) is None:
        return False
    present = declarations.parse_stored_declaration(str(topic["amqp_settings"]))
    if present is None and ("group", key, declarations.GROUP) not in existing:
        return False
    present = present or Declaration(declared.name)
    untyped = {"x-queue-type": CLASSIC}
    return not present.auto_delete and {**untyped, **present.arguments} == {**untyped, **declared.original.arguments}


def _exact_queue(name: str, key: str, declared: Declaration) -> Resource:
    request = partial(create_topic_request, key, declared)
    settings = {"amqp_settings": declared.label}
    return with_fallback(
        Resource(f"queue {name}", ("topic", key), rpc_methods.CREATE_TOPIC, request, settings), declared.label
    )


def with_fallback(resource: Resource, label: str) -> Resource:
    """Let an older cluster create a queue, exchange or binding without the ignored arguments in its `label`."""
    if (older := without_ignored_arguments(label)) == label:
        return resource

    def build_request() -> Message:
        request: Message = deepcopy(resource.request())
        labelled = getattr(request, "binding", request)
        setattr(labelled, "amqp_settings" if resource.kind == "topic" else "label", older)
        return request

    return replace(resource, fallback=(IGNORED_ARGUMENTS, replace(resource, request=build_request)))


def _topic_resources(name: str, topic: TopicDefinition, *, holds_dead_letters: bool) -> Iterator[Resource]:
    """Yield the resources that create a topic and its work queues (queue groups). A new topic is created together with
    them, so that they miss no record.
    """
    check_name(name)
    request = admin_pb2.CreateTopicRequest(name=name, partitions=topic.partitions, replication_factor=topic.replicas)
    # The cluster's default retention must not delete dead letters.
    TOPIC_SETTINGS.write({"retention_ms": 0} | topic.settings if holds_dead_letters else topic.settings, request)
    stated = {key: value for key, value in topic.settings.items() if value or not TOPIC_SETTINGS[key].zero_is_default}
    stated |= {key: count for key, count in (("partitions", topic.partitions), ("replicas", topic.replicas)) if count}
    yield Resource(
        f"topic {name}", ("topic", name), rpc_methods.CREATE_TOPIC, constant_request_factory(request), stated
    )
    for group, settings in topic.queue_groups.items():
        check_name(group, "group", "a group")
        message = request.queue_groups.add(name=group).settings
        QUEUE_GROUP_SETTINGS.write(settings, message)
        yield Resource(
            f"queue group {group} of topic {name}",
            ("group", name, group),
            rpc_methods.SET_GROUP,
            constant_request_factory(queue_pb2.SetGroupRequest(topic=name, group=group, settings=message)),
            {key: value for key, value in settings.items() if value or not QUEUE_GROUP_SETTINGS[key].zero_is_default},
        )
