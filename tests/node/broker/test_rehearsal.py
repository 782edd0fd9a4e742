"""What permissions would refuse: it is noted, and nothing is refused."""

from __future__ import annotations

from raftmq.common.auth.audit import client_address
from raftmq.common.auth.callers import ANONYMOUS, NODE, Caller
from raftmq.common.auth.rules import Operation, Resource, Rule, Rules, with_rules
from raftmq.node.broker.security.acl_dry_run import HOSTS_KEPT_S, MISSING_MAX, USERS_KEPT_S, Rehearsal
from raftmq.node.broker.security.authorizer import full_name
from raftmq.v1 import admin_pb2, broker_pb2, cluster_pb2, queue_pb2

BILLING = Caller.user("billing")
READ, WRITE, DESCRIBE, ALTER = (
    int(one) for one in (Operation.READ, Operation.WRITE, Operation.DESCRIBE, Operation.ALTER)
)


class Rehearsed:
    def __init__(self) -> None:
        self.rules: Rules = {}
        self.now = 0.0
        self.rehearsal = Rehearsal(lambda: self.rules, lambda: self.now)

    def look(self, method: str, request: object, caller: Caller = BILLING) -> None:
        self.rehearsal.look(full_name(method), request, caller)

    @property
    def missing(self) -> list[Rule]:
        return self.rehearsal.missing_rules()


def test_every_rule_that_a_call_lacks_is_named_until_there_is_one() -> None:
    rehearsed = Rehearsed()
    rehearsed.look("Queue.Receive", queue_pb2.ReceiveRequest(topic="orders", group="billing"))
    rehearsed.look("Broker.ListOffsets", broker_pb2.ListOffsetsRequest(topic="orders"))  # comes with reading
    orders, group = (
        Rule("billing", Resource.TOPIC, "orders", READ),
        Rule("billing", Resource.GROUP, "billing", READ),
    )
    assert rehearsed.missing == [orders, group]
    rehearsed.rules = with_rules(rehearsed.rules, [Rule("*", Resource.TOPIC, "ord*", READ)])
    assert rehearsed.missing == [group]
    rehearsed.rules = with_rules(rehearsed.rules, [Rule("billing", Resource.GROUP, "*", deny=READ)])
    assert rehearsed.missing == [], "somebody has decided that it is to be refused"


def test_who_may_do_everything_and_what_anybody_may_do_is_left_out() -> None:
    rehearsed = Rehearsed()
    create = admin_pb2.CreateTopicRequest(name="orders")
    for caller in (NODE, Caller.user("admin")):
        rehearsed.look("Admin.CreateTopic", create, caller)
    rehearsed.look("Broker.GetMetadata", broker_pb2.GetMetadataRequest())
    rehearsed.look("Broker.ListOffsets", broker_pb2.ListOffsetsRequest(topic="__groups"))
    assert rehearsed.missing == []
    rehearsed.look("Cluster.AddNode", cluster_pb2.AddNodeRequest())
    assert rehearsed.missing == [Rule("billing", Resource.CLUSTER, "*", ALTER)]


def test_what_is_remembered_has_an_end() -> None:
    rehearsed = Rehearsed()
    for number in range(2 * MISSING_MAX):
        rehearsed.look("Admin.DescribeTopic", admin_pb2.DescribeTopicRequest(name=f"t{number}"))
    assert len(rehearsed.missing) == MISSING_MAX
    token = client_address.set("10.0.0.7")
    rehearsed.look("Broker.GetMetadata", broker_pb2.GetMetadataRequest(), ANONYMOUS)
    rehearsed.look("Access.Login", None, ANONYMOUS)
    client_address.reset(token)
    assert rehearsed.rehearsal.nameless() == ["10.0.0.7"]
    rehearsed.now = HOSTS_KEPT_S + 1
    assert rehearsed.rehearsal.nameless() == []
    rehearsed.now = USERS_KEPT_S + 1
    assert rehearsed.missing == []
