"""The ACL dry run records what the ACLs would deny, and denies nothing."""

from __future__ import annotations

from raftmq.common.auth.acl_rules import Operation, Resource, Rule, Rules, with_rules
from raftmq.common.auth.audit import client_address
from raftmq.common.auth.principals import ANONYMOUS, NODE, Caller
from raftmq.node.broker.security.acl_dry_run import HOSTS_KEPT_S, MISSING_MAX, USERS_KEPT_S, AclDryRun
from raftmq.v1 import admin_pb2, broker_pb2, cluster_pb2, queue_pb2
from tests.support.rpc import METHODS

BILLING = Caller.user("billing")
READ, WRITE, DESCRIBE, ALTER = (
    int(one) for one in (Operation.READ, Operation.WRITE, Operation.DESCRIBE, Operation.ALTER)
)


class DryRunRecorder:
    def __init__(self) -> None:
        self.rules: Rules = {}
        self.now = 0.0
        self.acl_dry_run = AclDryRun(lambda: self.rules, lambda: self.now)

    def look(self, method: str, request: object, caller: Caller = BILLING) -> None:
        self.acl_dry_run.record_missing_permissions(METHODS[method], request, caller)

    @property
    def missing(self) -> list[Rule]:
        return self.acl_dry_run.missing_rules()


def test_acl_dry_run_lists_the_rules_that_observed_calls_lack_until_an_allow_or_deny_rule_is_added() -> None:
    dry_run = DryRunRecorder()
    dry_run.look("Queue.Receive", queue_pb2.ReceiveRequest(topic="orders", group="billing"))
    dry_run.look("Broker.ListOffsets", broker_pb2.ListOffsetsRequest(topic="orders"))  # comes with reading
    orders = Rule("billing", Resource.TOPIC, "orders", READ)
    group = Rule("billing", Resource.GROUP, "billing", READ)
    assert dry_run.missing == [orders, group]
    dry_run.rules = with_rules(dry_run.rules, [Rule("*", Resource.TOPIC, "ord*", READ)])
    assert dry_run.missing == [group]
    dry_run.rules = with_rules(dry_run.rules, [Rule("billing", Resource.GROUP, "*", deny=READ)])
    assert dry_run.missing == [], "somebody has decided that it is to be refused"


def test_acl_dry_run_ignores_administrators_and_public_calls() -> None:
    dry_run = DryRunRecorder()
    create = admin_pb2.CreateTopicRequest(name="orders")
    for caller in (NODE, Caller.user("admin")):
        dry_run.look("Admin.CreateTopic", create, caller)
    dry_run.look("Broker.GetMetadata", broker_pb2.GetMetadataRequest())
    dry_run.look("Broker.ListOffsets", broker_pb2.ListOffsetsRequest(topic="__groups"))
    assert dry_run.missing == []
    dry_run.look("Cluster.AddNode", cluster_pb2.AddNodeRequest())
    assert dry_run.missing == [Rule("billing", Resource.CLUSTER, "*", ALTER)]


def test_acl_dry_run_remembers_a_bounded_number_of_would_be_denials_and_expires_them() -> None:
    dry_run = DryRunRecorder()
    for number in range(2 * MISSING_MAX):
        dry_run.look("Admin.DescribeTopic", admin_pb2.DescribeTopicRequest(name=f"t{number}"))
    assert len(dry_run.missing) == MISSING_MAX
    token = client_address.set("10.0.0.7")
    dry_run.look("Broker.GetMetadata", broker_pb2.GetMetadataRequest(), ANONYMOUS)
    dry_run.look("Access.Login", None, ANONYMOUS)
    client_address.reset(token)
    assert dry_run.acl_dry_run.anonymous_hosts() == ["10.0.0.7"]
    dry_run.now = HOSTS_KEPT_S + 1
    assert dry_run.acl_dry_run.anonymous_hosts() == []
    dry_run.now = USERS_KEPT_S + 1
    assert dry_run.missing == []
