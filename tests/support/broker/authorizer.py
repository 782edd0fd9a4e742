"""Helpers for tests of access rules on a broker."""

from __future__ import annotations

from typing import Any

import pytest

from raftmq.common.auth.acl_rules import Resource, Rule
from raftmq.common.auth.permissions import Permissions
from raftmq.common.auth.principals import Caller
from raftmq.core.metadata.acls import RulesSet
from raftmq.errors import RaftmqError
from raftmq.node.broker.security.authentication_policy import Admission
from raftmq.node.broker.security.authorizer import Authorizer
from tests.node.broker.cluster import Node

TOPIC = Resource.TOPIC
GROUP = Resource.GROUP
EXCHANGE = Resource.EXCHANGE
BILLING = Caller.user("billing")
ADMIN = Caller.user("admin")


@pytest.fixture
def guarded(node: Node) -> Node:
    """A node that allows only what its access rules allow, except to the user admin."""
    node.calls.set_admission_policy(Admission(Authorizer(Permissions(["admin"], lambda: node.cluster.image.rules))))
    return node


def allow(node: Node, *rules: Rule) -> None:
    node.cluster.image = node.cluster.image.replay(RulesSet(rules))
    assert node.calls.authorizer is not None
    node.calls.authorizer.recheck_running_calls()


async def called(node: Node, method: str, request: Any, caller: Caller) -> bytes:
    return await node.calls.serve(f"/raftmq.v1.{method.replace('.', '/')}", request.SerializeToString(), 5_000, caller)


async def refused(node: Node, method: str, request: Any, caller: Caller) -> RaftmqError:
    with pytest.raises(RaftmqError) as error:
        await called(node, method, request, caller)
    return error.value


def fill(request: Any, path: str, name: str) -> None:
    """Set the request's field at the dotted `path` to `name`."""
    field, _, rest = path.partition(".")
    if field.endswith("[]"):
        rows = getattr(request, field.removesuffix("[]"))
        if rest:
            fill(rows.add(), rest, name)
        else:
            rows.append(name)
    elif rest:
        fill(getattr(request, field), rest, name)
    elif not (field == "exchange" and request.DESCRIPTOR.name == "Binding"):  # a binding leads to one thing
        setattr(request, field, name)
