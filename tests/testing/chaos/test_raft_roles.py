"""A fault counts only if the nodes' own records show that it hit the role that it targets."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path
from typing import Any, cast

import pytest
from pydantic import TypeAdapter

from raftmq.common.ids import NodeId
from raftmq.testing.chaos import fault_targets, faults, topology
from raftmq.testing.chaos.experiment import ClusterPlan, parse
from raftmq.testing.chaos.fault_schema import FaultPlan, Kill
from raftmq.testing.chaos.fault_targets import Capabilities, NotAsPlanned, RunContext
from raftmq.testing.chaos.faults import network, proxy_probe
from raftmq.testing.chaos.raft_roles import RoleProof, RoleTracker
from raftmq.testing.chaos.verdict import RunOutcome, Verdict, judge
from raftmq.testing.history.jsonl_recorder import history_from_events
from tests.support.chaos.verdict import FIRED, TEXT
from tests.testing.chaos import fake_run_context
from tests.testing.history.events import good, history

GROUPS = {"/0": 0, "records/0": 1, "__groups/5": 2}
GROUP_OF_ROLE = {"leader": 1, "majority": 1, "controller": 0, "coordinator": 2}


class Nodes:
    """The logs and reports of four nodes. Node 2 leads records/0, of which node 4 has no replica."""

    nodes = tuple(map(NodeId, (1, 2, 3, 4)))
    groups = GROUPS

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.pids: dict[int, int | None] = {}
        for node in self.nodes:
            self.start(node)
        for node, group in ((3, 0), (2, 1), (1, 2)):
            self.log(node, "began", group, 1)
        none: Any = None
        self.run_context = RunContext(
            folder=folder,
            topology=topology.build(ClusterPlan(nodes=4), folder, proxied=False),
            processes=cast(Any, self),
            launcher=none,
            observer=none,
            roles=RoleTracker(cast(Any, self), cast(Any, self)),
            admin=none,
            proxies=None,
            shims={},
            frames={},
            capabilities=Capabilities(),
            rng=random.Random(1),
            python="python",
            worker_processes=none,
            coordinator="__groups/5",
        )

    def start(self, node: int) -> None:
        self.pids[node] = 100 + node
        self._write(node, f"event='starting' version='0.1.0' pid={100 + node}")

    def log(self, node: int, what: str, group: int, term: int) -> None:
        self._write(node, f"event='leadership {what}' topic='?' partition='?' group={group} term={term}")

    def _write(self, node: int, text: str) -> None:
        with self.log_file(node).open("a") as file:
            file.write(f"timestamp='2026-01-02T15:04:05Z' level='info' node={node} {text}\n")

    def log_file(self, node: int) -> Path:
        return self.folder / f"n{node}.log"

    def pid(self, node: int) -> int | None:
        return self.pids[node]

    def holds(self, node: int, pid: int, partition: str) -> bool:
        return node != 4

    def choose(self, target: Any) -> tuple[NodeId, ...]:
        return self.run_context.choose(kill(target))[0]

    def aim(self, role: str) -> RoleProof:
        proof = self.run_context.choose(kill(role))[1]
        assert proof is not None
        return proof


def kill(target: Any) -> Kill:
    return Kill(fault="kill", at=1, target=target)


@pytest.fixture
def nodes(tmp_path: Path) -> Nodes:
    return Nodes(tmp_path)


def verdict(proof: RoleProof) -> Verdict:
    entry = FIRED | {"role": proof.role, "role_proof": proof.model_dump(mode="json")}
    return judge(parse(TEXT, source="x"), history_from_events(history(*good())), [entry])


@pytest.mark.parametrize(
    ("target", "meant"),
    [("leader", (2,)), ("controller", (3,)), ("coordinator", (1,)), ("all", (1, 2, 3, 4)), (1, (1,))],
)
def test_chaos_fault_aimed_at_a_raft_role_selects_the_nodes_that_have_that_role(
    nodes: Nodes, target: Any, meant: tuple[int, ...]
) -> None:
    assert nodes.choose(target) == meant


def test_chaos_fault_target_follower_picks_a_replica_and_target_majority_includes_the_leader(nodes: Nodes) -> None:
    assert {nodes.choose("follower") for _ in range(30)} == {(1,), (3,)}
    assert {(len(chosen), 2 in chosen) for chosen in (nodes.choose("majority") for _ in range(30))} == {(3, True)}


@pytest.mark.parametrize("role", [*GROUP_OF_ROLE, "follower"])
def test_chaos_run_passes_if_a_fault_hit_a_node_that_had_the_targeted_raft_role(nodes: Nodes, role: str) -> None:
    assert verdict(nodes.aim(role)).level is RunOutcome.PASS


@pytest.mark.parametrize("role", [*GROUP_OF_ROLE, "follower"])
def test_fault_is_not_injected_if_no_node_has_the_target_role(nodes: Nodes, role: str) -> None:
    for node, group in ((3, 0), (2, 1), (1, 2)):
        nodes.log(node, "ended", group, 1)
    with pytest.raises(NotAsPlanned, match=f"no node had the role '{role}'"):
        nodes.choose(role)


def test_chaos_run_no_longer_treats_a_node_as_leader_once_its_process_exits_or_restarts(nodes: Nodes) -> None:
    for pid in (None, 999):  # the node is down, and then its next process has not logged anything yet
        nodes.pids[2] = pid
        assert nodes.run_context.roles.current_leadership("records/0").leader is None
    nodes.start(2)
    assert nodes.run_context.roles.current_leadership("records/0").leader is None


@pytest.mark.parametrize("role", GROUP_OF_ROLE)
def test_chaos_run_is_invalid_if_the_targeted_leader_was_replaced_before_the_fault(nodes: Nodes, role: str) -> None:
    proof = nodes.aim(role)
    (successor, *_) = set(nodes.nodes) - set(proof.nodes)
    nodes.log(successor, "began", GROUP_OF_ROLE[role], 2)
    proof.seen = nodes.run_context.roles.current_leadership(proof.seen.partition)
    found = verdict(proof)
    assert found.level is RunOutcome.INVALID
    assert f"was hit, but {proof.seen}" in found.reasons[0]
    assert f"node {successor} led" in found.reasons[0]


def test_chaos_run_is_invalid_if_the_targeted_follower_became_leader_before_the_fault(nodes: Nodes) -> None:
    proof = nodes.aim("follower")
    (node,) = proof.nodes
    nodes.log(node, "began", 1, 2)
    proof.seen = nodes.run_context.roles.leadership_at_stop(proof.seen, [NodeId(node)])
    assert f"node {node} was not a follower of records/0 when it was hit" in verdict(proof).reasons[0]


def test_chaos_run_reads_a_killed_nodes_own_log_to_tell_whether_it_was_still_leader(nodes: Nodes) -> None:
    proof = nodes.aim("leader")
    nodes.pids[2] = None
    nodes.log(1, "began", 1, 2)
    assert nodes.run_context.roles.leadership_at_stop(proof.seen, [NodeId(2)]).leader == 2
    nodes.log(2, "ended", 1, 1)
    proof.seen = nodes.run_context.roles.leadership_at_stop(proof.seen, [NodeId(2)])
    assert "records/0 had no leader when node 2 was hit" in verdict(proof).reasons[0]


def test_chaos_run_is_invalid_without_evidence_that_a_leader_fault_hit_the_leader() -> None:
    found = judge(parse(TEXT, source="x"), history_from_events(history(*good())), [FIRED | {"role": "leader"}])
    assert found.level is RunOutcome.INVALID
    assert "no evidence that the target had the role 'leader'" in found.reasons[0]


async def test_chaos_fault_aimed_at_the_leader_waits_until_a_leader_is_elected(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fault_targets, "ROLE_SECONDS", 3600)
    nodes.log(2, "ended", 1, 1)
    waiting = asyncio.create_task(nodes.run_context.wait_for_role(kill("leader")))
    await asyncio.sleep(0)
    assert not waiting.done()
    nodes.log(3, "began", 1, 2)
    await waiting
    assert nodes.choose("leader") == (3,)


@pytest.mark.parametrize(
    "plan", [{"fault": "cut"}, {"fault": "disturb", "toxic": "reset_peer", "links": "target"}], ids=["cut", "disturb"]
)
async def test_chaos_run_is_invalid_if_the_leader_changes_while_a_network_fault_is_set_up(
    plan: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with fake_run_context.run_context(tmp_path) as (world, _):

        async def elect(*_arguments: Any, **_named: Any) -> tuple[int, proxy_probe.ProbeObservation]:
            world.processes.log_file(NodeId(2)).write_text("event='leadership began' group=1 term=2\n")
            return world.proxies.listen["1-2"], proxy_probe.ProbeObservation()  # type: ignore[union-attr]

        monkeypatch.setattr(network, "probe_until_answered", elect)
        checked = TypeAdapter(FaultPlan).validate_python(plan | {"at": 1})
        fault = faults.fault_class(checked, world.capabilities)(checked, world)
        await fault.inject()
        await fault.heal()
    assert fault.proof.role is not None
    assert verdict(fault.proof.role).level is RunOutcome.INVALID


@pytest.mark.parametrize(
    ("workload", "brought"),
    [
        ("work-queue", "queue-no-vanish"),
        ("work-queue, ordered: true", "queue-key-order"),
        ("group", "group-fencing"),
        ("kafka", "group-offsets"),
        ("amqp", "queue-no-redelivery"),
        ("sqs", "queue-leases"),
        ("transactions", "transaction-atomicity"),
        ("churn", "topics"),
    ],
)
def test_chaos_run_is_invalid_if_a_configured_workload_left_no_operations_for_its_checks(
    workload: str, brought: str
) -> None:
    plan = parse(TEXT + f"cluster: {{partitions: 1}}\nworkloads: [{{workload: {workload}}}]", source="x")
    found = judge(plan, history_from_events(history(*good())), [FIRED])
    assert found.level is RunOutcome.INVALID
    assert brought in found.reasons[0].removeprefix("there was nothing to examine for ").split(", ")
