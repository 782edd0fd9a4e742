"""Imported users keep their passwords, and imported permissions allow no more than they did in RabbitMQ."""

from __future__ import annotations

import base64
import random
import re
from itertools import product
from typing import Any

import pytest

from raftmq.cli.commands.rabbitmq.vhost_selection import earlier_import
from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import Operation, Resource, Rule, with_rules
from raftmq.common.auth.authentication import Authenticator
from raftmq.common.auth.permissions import Permissions
from raftmq.common.auth.principals import Caller
from raftmq.common.auth.scram import MECHANISMS, ClientExchange
from raftmq.common.rpc import AnyMethod
from raftmq.common.virtual_hosts import VirtualHost
from raftmq.core.metadata import acls, users
from raftmq.core.metadata.image import MetadataImage
from raftmq.errors import RaftmqError, Unauthenticated
from raftmq.node.broker.security.authorizer import Authorizer
from raftmq.protocols.amqp import permissions
from raftmq.server.definitions.rabbitmq.access_plan import AccessPlan, access_plan_of
from raftmq.server.definitions.rabbitmq.export_schema import Definitions
from raftmq.server.definitions.rabbitmq.name_patterns import NameSet, compile_matcher, expand_to_name_set
from raftmq.server.definitions.rabbitmq.purge_permission import drop_unsafe_purge_rules
from raftmq.v1 import exchanges_pb2
from tests.rabbitmq.exports import exchange, permission, queue, user

ANN = Caller.user("ann")
VHOSTS = {name: VirtualHost(name) for name in ("/", "live", "app")}


def planned(**parts: Any) -> AccessPlan:
    return access_plan_of(Definitions.model_validate(parts), VHOSTS, all_users=True)


class Access:
    """What the broker allows ann after an import."""

    def __init__(self, plan: AccessPlan) -> None:
        (event,) = acls.add_rules(MetadataImage(), plan.users["ann"].rules.values()) or [acls.RulesSet(())]
        image = MetadataImage().replay(event)
        self.permissions = Permissions((), lambda: image.rules)
        self._authorizer = Authorizer(self.permissions, image=lambda: image)

    def may(self, method: AnyMethod, request: Any) -> bool:
        try:
            self._authorizer.check(method, request, ANN)
        except RaftmqError:
            return False
        return True

    def has(self, needed: permissions.Permission) -> bool:
        return self.may(needed.method, needed.request)

    def actions(self, vhost: VirtualHost, name: str, other: str) -> dict[str, bool]:
        key = vhost.broker_name(name)
        binding = {"topic": vhost.broker_name(other)}
        return {
            "declare": self.has(permissions.to_create(key, is_durable=True)),
            "delete": self.has(permissions.to_delete(key)),
            "consume": self.has(permissions.to_read(key)),
            "publish": self.has(permissions.to_publish(key)),
            "send": self.has(permissions.to_write(key)),
            "bind": self.may(rpc_methods.BIND, exchanges_pb2.BindRequest(exchange=key, binding=binding)),
            "unbind": self.may(rpc_methods.UNBIND, exchanges_pb2.UnbindRequest(exchange=key, binding=binding)),
        }


PATTERNS = (".*", "", "^$", r"^app\..*", r"^(app\.in|amq\.default)$", "^ap", "log", r"^app\.[a-j]+$", "^app_")
EXACT = PATTERNS[:6]
NAMES = ("app.in", "app.out", "app@home", "catalog")


@pytest.mark.parametrize("vhost", ["/", "live"])
def test_imported_acls_allow_the_same_actions_as_the_rabbitmq_permissions_and_none_in_other_vhosts(vhost: str) -> None:
    rng = random.Random(vhost)
    for configure, write, read in [(".*",) * 3, *rng.sample([*product(PATTERNS, repeat=3)], 40)]:
        plan = planned(
            permissions=[permission("ann", vhost, configure, write, read)],
            queues=[queue(name, vhost=vhost) for name in NAMES],
        )
        access, (c, w, r) = Access(plan), map(compile_matcher, (configure, write, read))
        for name, other in product(NAMES, repeat=2):
            binds = r(name) and w(other)
            assert access.actions(VHOSTS[vhost], name, other) == {
                "declare": c(name), "delete": c(name), "consume": r(name), "publish": w(name),
                "send": w("amq.default"), "bind": binds, "unbind": binds,
            }, (configure, write, read, name, other)  # fmt: skip
        for elsewhere in VHOSTS.keys() - {vhost}:
            assert not any(access.actions(VHOSTS[elsewhere], "app.in", "app.out").values())
            assert access.permissions.may_use_vhost(ANN, VHOSTS[elsewhere]) == (elsewhere == "/")
        is_reported = any(what == "permissions" for what, _ in plan.changed)
        assert is_reported == (not {configure, write, read} <= {*EXACT})


@pytest.mark.parametrize("vhost", ["/", "live"])
@pytest.mark.parametrize("known", ["app_in", "app_xml"])
@pytest.mark.parametrize("pattern", ["^app_", "^app_x", "^app_x4", "^app_x40_", "^(app_|app@)", "^(app_|app)"])
def test_imported_permission_prefix_does_not_match_escaped_queue_names(vhost: str, known: str, pattern: str) -> None:
    plan = planned(permissions=[permission("ann", vhost, *[pattern] * 3)], queues=[queue(known, vhost=vhost)])
    access = Access(plan)
    matches = compile_matcher(pattern)
    for name in ("app@host", "app host", known):
        actions = access.actions(VHOSTS[vhost], name, name)
        actions["purge"] = access.has(permissions.to_purge(VHOSTS[vhost].broker_name(name)))
        assert {action for action, allowed in actions.items() if allowed != matches(name)} <= {"send"}, name
    assert bool(plan.changed.keys() - planned(permissions=[permission("ann")]).changed.keys()) == (
        "app)" not in pattern
    )


def test_imported_permission_prefix_ending_in_an_underscore_covers_new_queues() -> None:
    access = Access(planned(permissions=[permission("ann", "/", "^app_", "^app_", ".*")]))
    assert access.has(permissions.to_create("app_later", is_durable=True))
    assert access.permissions.may_describe(ANN, Resource.TOPIC, "app_x40_host")


def test_second_rabbitmq_import_skips_acls_that_combined_with_earlier_ones_would_widen_purge_rights() -> None:
    def after(first: Any, second: Any) -> AccessPlan:
        plan = planned(permissions=[second])
        drop_unsafe_purge_rules(plan, planned(permissions=[first]).users["ann"].rules.values())
        return plan

    owner = permission("ann", "/")
    reader = permission("ann", "live", "", "", ".*")
    withheld = after(owner, reader)
    assert not withheld.users["ann"].rules
    assert "permissions" in {what for what, _ in withheld.left_out}
    narrowed = after(reader, owner)
    assert narrowed.users["ann"].rules[Resource.GROUP, "amqp"].allow == Operation.READ
    assert [what for what, _ in narrowed.left_out] == ["permissions to purge queues"]
    for second in (owner, permission("ann", "live"), permission("ann", "live", *["^app_"] * 3)):
        assert after(owner, second).users["ann"].rules == planned(permissions=[second]).users["ann"].rules


@pytest.mark.parametrize(
    ("vhost", "present", "expected"),
    [
        ("live", {"orders", "mail"}, "live"),
        ("test", {"orders", "mail"}, None),
        ("live", {"orders"}, None),
        ("live", set(), None),
        (None, {"orders", "mail"}, None),
    ],
)
def test_rabbitmq_import_detects_which_vhost_was_imported_earlier_as_the_default_vhost(
    vhost: str | None, present: set[str], expected: str | None
) -> None:
    live = [queue("orders", vhost="live"), queue("mail", vhost="live")]
    both = Definitions.model_validate({"queues": [*live, queue("orders", vhost="test")]})
    assert earlier_import(both, vhost, present) == expected
    assert earlier_import(Definitions.model_validate({"queues": live}), None, present) == ("live" if present else None)


def test_topic_permission_limited_by_routing_key_is_imported_as_no_publish_access() -> None:
    limit = {"user": "ann", "vhost": "live", "exchange": "events", "write": "^eu", "read": ".*"}
    plan = planned(
        permissions=[permission("ann", "live")], topic_permissions=[limit], exchanges=[exchange("events", "topic")]
    )
    actions = Access(plan).actions(VHOSTS["live"], "events", "q")
    assert (actions["publish"], actions["bind"]) == (False, True)
    assert [[*names] for names in plan.left_out.values()] == [["write of ann on live~events"]]


def test_full_access_in_one_virtual_host_gives_no_control_of_queues_in_another() -> None:
    purge = permissions.to_purge("live~q")
    assert Access(planned(permissions=[permission("ann", "live")])).has(purge)
    both = planned(permissions=[permission("ann", "/"), permission("ann", "live", "", "", ".*")])
    assert not Access(both).has(purge)
    assert [what for what, _ in both.left_out] == ["permissions to purge queues"]
    forced = exchanges_pb2.DeleteExchangeRequest(name="events", force=True)
    assert Access(both).may(rpc_methods.DELETE_EXCHANGE, forced)


@pytest.mark.parametrize(
    ("rule", "matched"),
    [("*", ["live", "live~a", "lives~a"]), ("~*", ["live"]), ("li*", ["live"]), ("live~*", ["live~a"])],
)
def test_only_the_bare_wildcard_acl_matches_across_virtual_hosts(rule: str, matched: list[str]) -> None:
    rules = with_rules({}, [Rule("ann", Resource.TOPIC, rule, Operation.READ)])
    allowed = Permissions((), lambda: rules)
    assert [
        name for name in ("live", "live~a", "lives~a") if allowed.allowed_operations(ANN, Resource.TOPIC, name)
    ] == matched


def test_permission_pattern_expansion_agrees_with_regex_matching() -> None:
    rng = random.Random(1)
    complete = 0
    pieces = ["a", "b", "a", "é", ".", r"\.", "^", "^", "$", "|", "(", "(?:", ")", "?", "*", ".*", ".+", "[a]", "\\"]
    names = ["".join(letters) for length in (1, 2, 3) for letters in product("ab.é", repeat=length)]
    for _ in range(4_000):
        pattern = "".join(rng.choices(pieces, k=rng.randrange(1, 7)))
        found = expand_to_name_set(pattern)
        try:
            compiled = re.compile(pattern.encode())
        except re.error:
            assert found == NameSet(is_complete=False), pattern
            continue
        matched = {name for name in names if compiled.search(name.encode())}
        expanded = {*filter(found.__contains__, names)}
        assert expanded == matched if found.is_complete else expanded <= matched, pattern
        complete += found.is_complete
    assert complete > 300


@pytest.mark.parametrize("algorithm", ["sha256", "sha512", "md5", "plain"])
async def test_an_imported_password_works_and_its_hash_does_not(algorithm: str) -> None:
    exported = user("ann", "sé:c", algorithm)
    verifiers = planned(users=[exported]).users["ann"].password.make_verifiers()
    image = MetadataImage()
    for event in users.set_user(image, "ann", verifiers, b"s" * 32):
        image = image.replay(event)
    authenticator = Authenticator(lambda: image.users, "cluster")

    async def log_in(password: str) -> Caller:
        credential = base64.b64encode(f"ann:{password}".encode()).decode()
        return await authenticator.identify(f"Basic {credential}", password, is_encrypted=True)

    assert await log_in("sé:c") == ANN
    if algorithm == "plain":
        return
    digest = base64.b64decode(exported["password_hash"])[4:]
    assert not any(digest in field for field in (verifiers[0].salt, verifiers[0].stored_key, verifiers[0].server_key))
    for secret in (exported["password_hash"], digest.hex()):
        with pytest.raises(Unauthenticated):
            await log_in(secret)
    exchange = ClientExchange(next(iter(MECHANISMS)), "ann", digest.hex())
    challenge, finish = authenticator.begin(next(iter(MECHANISMS)), exchange.first_message(), "host")
    with pytest.raises(Unauthenticated):
        await finish(exchange.proof(challenge))


def test_users_that_cannot_be_imported_are_reported_without_their_secrets() -> None:
    exported = [
        user("guest", "guest"), user("two words", "secret"), user("*", "secret"), {"name": "number", "password": 7},
        user("bcrypt", "secret") | {"hashing_algorithm": "bcrypt"}, {"name": "garbled", "password_hash": "secret!"},
        user("old", "secret", "md5") | {"hashing_algorithm": None, "tags": "management, monitoring"},
        {"name": "CN=a b", "password_hash": ""},
    ]  # fmt: skip
    plan = planned(users=exported, permissions=[permission(one["name"]) for one in exported])
    assert [*plan.users] == ["old", "CN=a b"]
    skipped = {name for (what, _), names in plan.left_out.items() for name in names if what == "users"}
    assert skipped == {one["name"] for one in exported[:6]}
    shown = repr((plan, Definitions.model_validate({"users": exported})))
    assert not any(secret in shown for secret in ("secret", exported[-2]["password_hash"]))
