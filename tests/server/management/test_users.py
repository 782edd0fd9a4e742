"""ACL rules as RabbitMQ's permission patterns."""

from __future__ import annotations

import re

from raftmq.common.auth.acl_rules import Operation, Resource, Rule
from raftmq.common.virtual_hosts import VirtualHost
from raftmq.server.management.users import permission_patterns

READ = int(Operation.READ)
WRITE = int(Operation.WRITE)
RULES = [
    Rule("ann", Resource.TOPIC, "live~app.*", READ),
    Rule("ann", Resource.TOPIC, "live~app.secret", deny=READ),
    Rule("ann", Resource.TOPIC, "live~*", WRITE),
    Rule("ann", Resource.EXCHANGE, "live~shop", WRITE),
    Rule("ann", Resource.TOPIC, "orders", READ),
    Rule("ann", Resource.GROUP, "*", READ),
]


def test_acls_shown_as_rabbitmq_permission_regexes_match_only_the_names_allowed_in_that_vhost() -> None:
    names = ["app.a", "appxa", "app.secret", "app.secrets", "amq.default", "shop", "shops", "orders"]

    def allowed(vhost: str) -> dict[str, list[str]]:
        patterns = permission_patterns(RULES, VirtualHost(vhost))
        return {verb: [name for name in names if re.search(text, name)] for verb, text in patterns.items() if text}

    assert allowed("live") == {"read": ["app.a", "app.secrets"], "write": ["amq.default", "shop"]}
    assert (allowed("/"), allowed("other")) == ({"read": ["orders"]}, {})
