"""An AMQP label cannot send messages to where its author may not write."""

from __future__ import annotations

import json
from typing import Any

import pytest

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import ALL_OPERATIONS, Operation, Resource, Rule
from raftmq.common.auth.permissions import Permissions
from raftmq.common.auth.principals import Caller
from raftmq.common.rpc import AnyMethod
from raftmq.core.metadata.acls import RulesSet
from raftmq.core.metadata.image import MetadataImage
from raftmq.errors import PermissionDenied
from raftmq.node.broker.security.authorizer import Authorizer
from tests.support.errors import field

EXCHANGE, TOPIC = Resource.EXCHANGE, Resource.TOPIC
WAYS = [
    (rpc_methods.DECLARE_EXCHANGE, "label", {}),
    (rpc_methods.DECLARE_EXCHANGE, "label", {"replaced_label": ""}),
    (rpc_methods.CREATE_TOPIC, "amqp_settings", {}),
    (rpc_methods.ALTER_TOPIC, "amqp_settings", {}),
]
DESTINATIONS = {
    "label": [({"alternate-exchange": "pay@shop"}, EXCHANGE, "pay_x40_shop")],
    "amqp_settings": [
        ({"x-dead-letter-exchange": "pay", "x-dead-letter-routing-key": "low"}, EXCHANGE, "pay"),
        ({"x-dead-letter-exchange": ""}, EXCHANGE, "amq.default"),
        ({"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "pay"}, TOPIC, "pay"),
    ],
}


def check(method: AnyMethod, *rules: Rule, **fields: Any) -> None:
    own = (Rule("low", resource, fields["name"], ALL_OPERATIONS) for resource in (EXCHANGE, TOPIC))
    image = MetadataImage().replay(RulesSet((*own, *rules)))
    Authorizer(Permissions([], lambda: image.rules)).check(method, method.request(**fields), Caller.user("low"))


@pytest.mark.parametrize("prefix", ["", "live~"])
@pytest.mark.parametrize(("method", "label", "more"), WAYS)
def test_label_needs_write_on_its_destination(method: AnyMethod, label: str, more: dict[str, str], prefix: str) -> None:
    for arguments, resource, destination in DESTINATIONS[label]:
        fields = {"name": f"{prefix}low", label: json.dumps({"name": "low", "arguments": arguments}), **more}
        with pytest.raises(PermissionDenied, check=field(label)):
            check(method, **fields)
        check(method, Rule("low", resource, prefix + destination, int(Operation.WRITE)), **fields)


@pytest.mark.parametrize("text", ["x", "[]", '{"arguments": 1}', '{"arguments": {"alternate-exchange": "\\ud800"}}'])
def test_label_without_a_destination_needs_nothing(text: str) -> None:
    for method, label, more in WAYS:
        check(method, name="low", **{label: text}, **more)
