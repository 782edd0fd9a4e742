"""Turns the plan of a RabbitMQ import into resources, for a node that starts and for ``raftmq rabbitmq import``."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterator
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path

from raftmq.common import rpc_methods
from raftmq.common.amqp_labels import declared_alternate
from raftmq.common.auth.acl_rules import EVERYONE, Rule, rule_to_proto
from raftmq.common.virtual_hosts import DEFAULT_VHOST, VirtualHost, local_name
from raftmq.config.default_paths import ConfigError
from raftmq.core.metadata.cross_protocol_queues import AMQP
from raftmq.core.metadata.exchanges import Binding, ExchangeKind
from raftmq.core.metadata.policies import PolicySet, validate_policy
from raftmq.core.metadata.policy_definitions import QUORUM, STORAGE_KEYS, decode
from raftmq.definitions.resources import (
    Existing,
    Identity,
    Resource,
    acl_identities,
    binding_identity,
    constant_request_factory,
    exchange_settings,
    passwordless_user_resource,
    policy_settings,
    rules_among,
    user_resource,
)
from raftmq.errors import InvalidArgument
from raftmq.node.broker.exchanges import binding_to_proto
from raftmq.protocols.amqp.effective_arguments import EffectiveDeclaration
from raftmq.protocols.amqp.match_spellings import with_spelling
from raftmq.server.definitions.rabbitmq import export_schema
from raftmq.server.definitions.rabbitmq.access_plan import NO_PURGE, AccessPlan, PlannedUser, access_plan_of
from raftmq.server.definitions.rabbitmq.export_schema import ExportedBinding
from raftmq.server.definitions.rabbitmq.import_plan import (
    Exchange,
    Plan,
    Queue,
    convert_binding,
    plan_vhost_imports,
    skipped_global_definitions,
)
from raftmq.server.definitions.rabbitmq.purge_permission import (
    ALREADY_ALTERS,
    adds_alter_access,
    purging_rule,
    without_purging,
)
from raftmq.server.definitions.resource_loader import load_resources, queue_resource, vhost_resources, with_fallback
from raftmq.v1 import admin_pb2, exchanges_pb2, rules_pb2


def load_any_format(file: Path, on_skipped: Callable[[str], None]) -> list[Resource]:
    """Read a definitions file in raftmq's or RabbitMQ's format. Raises ConfigError.

    `on_skipped` is called with a description of each part of a RabbitMQ file that is left out or changed.
    """
    try:
        document = json.loads(file.read_bytes())
    except OSError, ValueError, RecursionError:
        return load_resources(file)
    # raftmq's format has mappings under the keys that the two formats share.
    keys = export_schema.Definitions.model_fields
    if not isinstance(document, dict) or not any(isinstance(document.get(key), list) for key in keys):
        return load_resources(file)
    try:
        return export_resources(export_schema.validate_definitions(document), on_skipped)
    except ValueError as error:
        raise ConfigError(str(file), [str(error)]) from None


def export_resources(
    definitions: export_schema.Definitions, on_skipped: Callable[[str], None], into: VirtualHost = DEFAULT_VHOST
) -> list[Resource]:
    """Return the resources of RabbitMQ's definitions. Those of a single virtual host, which they do not name, go `into`
    the given one. Raises ValueError."""
    vhosts = {name: VirtualHost(name) for name in definitions.vhost_names or [into.name]}
    plans = plan_vhost_imports(definitions, vhosts)
    access = access_plan_of(definitions, vhosts, all_users=True)
    resources = [resource for plan in plans for resource in _topology_resources(plan)]
    parts: list[Plan | AccessPlan] = [*plans, access]
    reports = [remarks for part in parts for remarks in (part.left_out, part.changed)]
    for remarks in (*reports, skipped_global_definitions(definitions)):
        for line in remarks.lines():
            on_skipped(line)
    return [*resources, *_user_and_acl_resources(access)]


def _topology_resources(plan: Plan) -> Iterator[Resource]:
    yield from vhost_resources(plan.vhost.name, plan.default_queue_type)
    for policy in plan.policies:
        try:
            resource = policy_resource(validate_policy(policy))
        except InvalidArgument as error:
            raise ValueError(f"policy {policy.name}: {error}") from None
        yield replace(resource, conflict=partial(_policy_conflict, plan, policy))
    plan.undo_policy_effects()
    yield from queue_resources(plan)
    yield from exchange_resources(plan)
    yield from binding_resources(plan)


def policy_resource(policy: PolicySet) -> Resource:
    request = admin_pb2.SetPolicyRequest(policy=admin_pb2.Policy(**asdict(policy)), only_new=True)
    return Resource(
        f"policy {policy.name} in {policy.vhost}",
        ("policy", policy.vhost, policy.name, policy.is_operator),
        rpc_methods.SET_POLICY,
        constant_request_factory(request),
        policy_settings(request.policy),
    )


def queue_resources(plan: Plan) -> Iterator[Resource]:
    for key, queue in plan.queues.items():
        as_quorum = _effective(queue.as_quorum) if queue.as_quorum else None
        yield queue_resource(key, key, _effective(queue), as_quorum)


def _effective(queue: Queue) -> EffectiveDeclaration:
    return EffectiveDeclaration.from_declaration(queue.declared, queue.governed.arguments)


def exchange_resources(plan: Plan) -> Iterator[Resource]:
    for key, exchange in plan.exchanges.items():
        yield replace(_exchange_resource(key, exchange, {}), resolve=partial(_exchange_resource, key, exchange))


def _exchange_resource(key: str, exchange: Exchange, existing: Existing) -> Resource:
    """Return an exchange. An alternate exchange that does not exist yet can be stored only in its label."""
    kind = exchanges_pb2.ExchangeKind.ValueType(exchange.declared.kind)
    label = exchange.declared.label
    alternate = exchange.alternate or declared_alternate(key, label)
    stored = alternate if exchange.alternate or (alternate != key and ("exchange", alternate) in existing) else ""
    request = exchanges_pb2.DeclareExchangeRequest(
        name=key, kind=kind, alternate_exchange=stored, label=label, brief=True
    )
    resource = Resource(
        f"exchange {key}",
        ("exchange", key),
        rpc_methods.DECLARE_EXCHANGE,
        constant_request_factory(request),
        exchange_settings(kind, alternate),
    )
    return with_fallback(resource, label)


def binding_resources(plan: Plan) -> Iterator[Resource]:
    for (source, binding), bound in plan.bindings.items():
        yield _binding_resource(plan.vhost, bound, plan.exchanges[source].declared.kind, binding)
    for bound in plan.external_bindings:
        yield replace(_unresolved_binding(plan.vhost, bound), resolve=partial(_resolve_binding, plan, bound))


def _binding_resource(vhost: VirtualHost, bound: ExportedBinding, kind: ExchangeKind, binding: Binding) -> Resource:
    spelled = with_spelling(kind, binding, bound.arguments)
    source = vhost.broker_name(bound.source)
    bind = exchanges_pb2.BindRequest(exchange=source, binding=binding_to_proto(spelled), brief=True)
    resource = Resource(
        f"binding {bound} in {vhost.name}",
        binding_identity(source, bind.binding),
        rpc_methods.BIND,
        constant_request_factory(bind),
    )
    return with_fallback(resource, spelled.label)


def _unresolved_binding(vhost: VirtualHost, bound: ExportedBinding, obstacle: str = "") -> Resource:
    title = f"binding {bound} in {vhost.name}"
    return Resource(title, ("binding", title), rpc_methods.BIND, exchanges_pb2.BindRequest, obstacle=obstacle)


def _resolve_binding(plan: Plan, bound: ExportedBinding, existing: Existing) -> Resource:
    """Return a binding whose source or destination is not in the file. Its form depends on the type of its source."""
    vhost = plan.vhost
    for what, name in (("exchange", bound.source), (bound.destination_type, bound.destination)):
        key = vhost.broker_name(name)
        is_planned = key in (plan.queues if what == "queue" else plan.exchanges)
        if not is_planned and ("topic" if what == "queue" else what, key) not in existing:
            return _unresolved_binding(vhost, bound, f"the {what} {name} is neither in the file nor in the cluster")
    source = vhost.broker_name(bound.source)
    if (present := existing.get(("exchange", source))) is None:
        kind = plan.exchanges[source].declared.kind
    else:
        kind = ExchangeKind[str(present["type"]).upper()]
    try:
        return _binding_resource(vhost, bound, kind, convert_binding(bound, kind, vhost))
    except ValueError as error:
        return _unresolved_binding(vhost, bound, str(error))


def _policy_conflict(plan: Plan, policy: PolicySet, existing: Collection[Identity]) -> str:
    if STORAGE_KEYS.issuperset(decode(policy.definition)) or not (topic := find_other_queue(plan, [policy], existing)):
        return ""
    return f"it would also change {topic}, a queue of SQS or gRPC clients: create it with 'raftmq policy set'"


def find_other_queue(plan: Plan, policies: Collection[PolicySet], existing: Collection[Identity]) -> str | None:
    """Return an existing queue of SQS or gRPC clients to which one of the plan's `policies` would apply."""
    names = {(policy.name, policy.is_operator) for policy in policies}
    for topic in (str(identity[1]) for identity in existing if identity[0] == "group" and identity[2] != AMQP):
        applied = plan.policy_of(local_name(topic), QUORUM) if plan.vhost.contains(topic) else None
        if applied is not None and names & {(applied.name, False), (applied.operator_name, True)}:
            return topic
    return None


def imported_user_resource(name: str, user: PlannedUser) -> Resource:
    """Return a user who has a password. It does not get that password if its name has more permissions in the cluster
    than the import would give it.

    RabbitMQ's administrators are exempt, because they were trusted with everything there.
    """
    assert user.password is not None
    conflict = None if user.is_administrator else partial(_user_conflict, name, user)
    return replace(user_resource(name, user.password), conflict=conflict)


def _user_conflict(name: str, user: PlannedUser, existing: Collection[Identity]) -> str:
    """Return an error message if the name is an administrator's, or if a new user's name already has permissions that
    are not part of the import.

    They may be meant for a client certificate with that name, and the imported password would gain them.
    """
    planned = frozenset(_planned_acls(user))
    allowed = (
        identity for identity in existing if identity[0] == "acl" and identity[2] == "allow" and identity not in planned
    )
    if ("administrator", name) in existing or (
        ("user", name) not in existing and any(isinstance(key, tuple) and key[0] == name for _, key, *_ in allowed)
    ):
        return "the name already has other permissions in raftmq, which the imported password would gain"
    return ""


def _planned_acls(user: PlannedUser) -> list[Identity]:
    return [identity for rule in user.rules.values() for identity in acl_identities(rule)]


def _user_and_acl_resources(plan: AccessPlan) -> Iterator[Resource]:
    """Yield the users and ACL rules to create. Each user's rules are added in one request, so that the allow rules
    never apply without the deny rules. The permission to purge follows alone, because it may have to be left out.
    """
    for name, user in plan.users.items():
        if user.password is not None:
            yield imported_user_resource(name, user)
        elif user.has_blank_password:
            yield passwordless_user_resource(name)
        rules = list(user.rules.values())
        basic = without_purging(rules)
        if basic:
            yield _acls_resource(f"ACLs for {name}", basic, partial(_acl_conflict, name, user, basic, ALREADY_ALTERS))
        if basic != rules:
            conflict = partial(_acl_conflict, name, user, rules, NO_PURGE)
            yield _acls_resource(f"permission to purge for {name}", [purging_rule(name)], conflict)


def _acls_resource(title: str, rules: list[Rule], conflict: Callable[[Collection[Identity]], str]) -> Resource:
    request = constant_request_factory(rules_pb2.AddRulesRequest(rules=map(rule_to_proto, rules)))
    parts = (identity for rule in rules for identity in acl_identities(rule))
    return Resource(title, ("acls", *parts), rpc_methods.ADD_RULES, request, conflict=conflict)


def _acl_conflict(name: str, user: PlannedUser, added: list[Rule], why: str, existing: Collection[Identity]) -> str:
    """Return why the user cannot be created, or `why` if the `added` rules would let it purge too much, or ""."""
    may_conflict = user.password is not None and not user.is_administrator
    if may_conflict and (conflict := _user_conflict(name, user, existing)):
        return conflict
    return why if adds_alter_access(name, rules_among(existing, (name, EVERYONE)), added) else ""
