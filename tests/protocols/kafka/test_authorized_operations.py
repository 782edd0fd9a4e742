"""The operations that are reported as authorized follow the ACL rules."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from raftmq.common.auth.acl_rules import Operation, Resource, Rule, with_rules
from raftmq.common.auth.permissions import Permissions
from raftmq.common.auth.principals import Caller
from raftmq.protocols.kafka.authorized_operations import NOT_REQUESTED, AclOperation, authorized_operations


def test_read_acl_is_reported_as_read_and_describe_operations() -> None:
    rules = with_rules({}, [Rule("billing", Resource.TOPIC, "orders", allow=Operation.READ)])
    node = SimpleNamespace(authorizer=SimpleNamespace(permissions=Permissions([], lambda: rules)))
    session: Any = SimpleNamespace(node=node, caller=Caller.user("billing"))
    expected = 1 << AclOperation.READ | 1 << AclOperation.DESCRIBE | 1 << AclOperation.DESCRIBE_CONFIGS
    assert authorized_operations(session, Resource.TOPIC, "orders", requested=True) == expected
    assert authorized_operations(session, Resource.TOPIC, "wages", requested=True) == 0
    assert authorized_operations(session, Resource.TOPIC, "orders", requested=False) == NOT_REQUESTED
