"""A new virtual host inherits no permissions from a deleted one of the same name."""

from __future__ import annotations

from raftmq.common.auth.acl_rules import EVERYONE, Operation, Resource, Rule, all_rules
from raftmq.core.metadata.acls import RulesSet
from raftmq.core.metadata.events import ClusterVersionRaised
from raftmq.core.metadata.feature_gates import MIN_VERSION
from raftmq.core.metadata.virtual_host_deletion import delete_virtual_host
from raftmq.core.metadata.virtual_hosts import VirtualHostCreated
from tests.support.metadata.decisions import replayed
from tests.support.metadata.image import image_of

READ = Operation.READ.value
WRITE = Operation.WRITE.value
OF_TENANT = {
    Rule("ann", Resource.TOPIC, "live~*", READ),
    Rule("ann", Resource.TOPIC, "live~app_x*", deny=READ),
    Rule("ann", Resource.EXCHANGE, "live~shop", WRITE),
    Rule(EVERYONE, Resource.BINDING, "live~shop", READ),
}


def rules_after_deletion(rules: set[Rule]) -> set[Rule]:
    image = image_of(ClusterVersionRaised(MIN_VERSION), VirtualHostCreated("live"), RulesSet(tuple(rules)))
    return set(all_rules(replayed(image, delete_virtual_host(image, "live", force=False)).rules))


def test_deleting_a_virtual_host_deletes_only_its_allow_rules() -> None:
    others = {
        *(Rule("ann", Resource.TOPIC, name, READ) for name in ("live", "live*", "live2~*", "~*")),
        Rule("ann", Resource.GROUP, "live~billing", READ),
        Rule("bob", Resource.TOPIC, "*", READ),
    }
    denials = {rule for rule in OF_TENANT if rule.deny}  # they also restrict roles from tokens, which are no rules
    assert rules_after_deletion(OF_TENANT | others) == others | denials


def test_virtual_host_deletion_keeps_its_deny_acls_if_a_wildcard_acl_would_otherwise_allow_access() -> None:
    kept = {
        Rule("ann", Resource.TOPIC, "*", READ),
        Rule(EVERYONE, Resource.TOPIC, "live~cards", deny=READ),
        Rule(EVERYONE, Resource.EXCHANGE, "*", WRITE),
        Rule("bob", Resource.EXCHANGE, "live~*", deny=WRITE),
    }
    mixed = Rule("ann", Resource.TOPIC, "live~*", allow=WRITE, deny=READ)
    assert rules_after_deletion({*kept, mixed}) == {*kept, Rule(*mixed.key, deny=READ)}
