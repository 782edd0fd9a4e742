"""Authorization between nodes: a forwarded call keeps its caller, and no node uses stale ACL rules."""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace

import pytest

from raftmq.common.auth.audit import AuditEvent, client_address
from raftmq.common.auth.permissions import Permissions
from raftmq.common.auth.principals import ANONYMOUS, NODE, Caller
from raftmq.common.ids import NodeId
from raftmq.core.metadata.acl_enforcement import AclEnforcementSet
from raftmq.core.metadata.feature_gates import REQUIRED_ACLS
from raftmq.errors import NotReady, PermissionDenied, Unauthenticated
from raftmq.node.broker.security.authentication_policy import Admission
from raftmq.node.broker.security.authorizer import Authorizer
from raftmq.v1 import rules_pb2
from tests.node.controller.nodes import Nodes, formed

ADD_RULES = "/raftmq.v1.Access/AddRules"
RULE = rules_pb2.AccessRule(
    user="billing",
    resource=rules_pb2.RESOURCE_KIND_TOPIC,
    name="orders",
    allow=[rules_pb2.ACCESS_OPERATION_READ],
)


class AuthorizingCluster(Nodes):
    """Only the controller checks permissions. The other nodes forward every call."""

    def add_rule_through_another(self, caller: Caller) -> None:
        leader = self.leader()
        node_core = self.node_core(leader)
        node_core.dispatcher.set_admission_policy(
            Admission(Authorizer(Permissions(["admin"], node_core.lookup.require_acl_rules)))
        )
        other = NodeId(leader % 3 + 1)
        request = rules_pb2.AddRulesRequest(rules=[RULE]).SerializeToString()
        self.do(other, self.node_core(other).dispatcher.serve(ADD_RULES, request, 5_000, caller))


@pytest.fixture(scope="module")
def cluster() -> Iterator[AuthorizingCluster]:
    with formed(AuthorizingCluster()) as cluster:
        yield cluster


@pytest.mark.parametrize(
    ("caller", "rejection"), [(Caller.user("billing"), PermissionDenied), (ANONYMOUS, Unauthenticated)]
)
def test_forwarded_call_of_an_unauthorized_caller_is_rejected(
    cluster: AuthorizingCluster, caller: Caller, rejection: type[Exception]
) -> None:
    with pytest.raises(rejection):
        cluster.add_rule_through_another(caller)


@pytest.mark.parametrize("caller", [Caller.user("admin"), NODE])
def test_forwarded_call_of_an_admin_or_a_node_may_add_acl_rules(cluster: AuthorizingCluster, caller: Caller) -> None:
    cluster.add_rule_through_another(caller)
    assert [*cluster.image(cluster.leader()).rules] == ["billing"]


@pytest.mark.parametrize("caller", [Caller.user("admin"), NODE])
def test_forwarded_acl_change_is_audited_on_the_controller_with_its_caller(
    cluster: AuthorizingCluster, caller: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    lines: list[tuple[AuditEvent, str]] = []
    log = SimpleNamespace(log_change=lambda event: lines.append((event, client_address.get())))
    monkeypatch.setattr(Authorizer, "audit", property(lambda _: log, lambda _, value: None), raising=False)
    cluster.add_rule_through_another(caller)
    other = cluster.leader() % 3 + 1
    assert lines == [(AuditEvent(caller, "Access.AddRules", ("cluster",), "OK"), f"node {other}")]


def test_restarted_node_does_not_authorize_until_its_metadata_is_current(cluster: AuthorizingCluster) -> None:
    """Its log may end before the entry that revoked a permission."""
    cluster.add_rule_through_another(NODE)
    other = cluster.others(cluster.leader())[0]
    cluster.restart(other)
    cluster.until(lambda: cluster.nodes[other].node_core is not None)
    with pytest.raises(NotReady):
        cluster.node_core(other).lookup.require_acl_rules()
    cluster.settle()
    cluster.until(lambda: cluster.at(other).was_current())
    assert [*cluster.node_core(other).lookup.require_acl_rules()] == ["billing"]


def test_node_without_permissions_rejects_calls_until_it_knows_whether_acls_are_required() -> None:
    with formed(Nodes()) as cluster:
        leader = cluster.leader()
        cluster.until(lambda: cluster.image(leader).cluster_version >= REQUIRED_ACLS)
        for node in cluster.up():
            cluster.at(node).catch_up = _never_catches_up
        cluster.do(leader, cluster.at(leader).decide(lambda _: [AclEnforcementSet(is_required=True)], 5_000))
        cluster.pass_time(0.1)
        dispatcher = cluster.node_core(leader).dispatcher
        call = ("/raftmq.v1.Admin/ListTopics", b"", 5_000, Caller.user("billing"))
        with pytest.raises(NotReady, match="has no 'permissions' section"):
            cluster.do(leader, dispatcher.serve(*call))

        cluster.do(leader, cluster.at(leader).decide(lambda _: [AclEnforcementSet()], 5_000))
        cluster.until(lambda: dispatcher.is_admitted(Caller.user("billing")))
        cluster.do(leader, dispatcher.serve(*call))


async def _never_catches_up(_timeout_ms: int) -> bool:
    return False
