"""Cluster bootstrap: the decision, and the interleavings of identify requests, responses and disk replacements."""

from __future__ import annotations

import asyncio
import re
from dataclasses import dataclass, field
from random import Random

import pytest

from raftmq.common.ids import NodeId, ReplicaId, StoreId
from raftmq.config import ClusterConfig
from raftmq.errors import Unavailable
from raftmq.internal.v1 import peer_pb2
from raftmq.node.controller import cluster_bootstrap as formation
from raftmq.node.controller.cluster_bootstrap import (
    ClusterIdentity,
    cluster_id_of,
    decide,
    empty_identify_response,
    join,
    stored_cluster_identity,
)
from raftmq.node.io_interfaces import StorageRefused
from raftmq.testing.sim.world.memory_store import MemoryStore

NAME = "letters"
SEED = b"seed of letters"
VOTERS = (NodeId(1), NodeId(2), NodeId(3))


def replica(node: int, store: int | None = None) -> ReplicaId:
    return ReplicaId(NodeId(node), StoreId(store if store is not None else 100 + node))


def formed(*members: ReplicaId, name: str = NAME) -> ClusterIdentity:
    voters = tuple(sorted(members))
    return ClusterIdentity(cluster_id_of(name, SEED, voters), SEED, voters)


def empty(node: int, store: int | None = None, seed: bytes = SEED) -> peer_pb2.IdentifyResponse:
    return empty_identify_response(replica(node, store), seed)


def decided(me: ReplicaId, answers: dict[int, peer_pb2.IdentifyResponse | None]) -> ClusterIdentity | str:
    return decide(NAME, SEED, me, VOTERS, {NodeId(node): answer for node, answer in answers.items()})


def reason(of: ClusterIdentity | str) -> str:
    assert isinstance(of, str), of
    return of


# -- the decision --------------------------------------------------------------------------------------------------


def test_new_nodes_with_the_same_initial_config_all_bootstrap_the_same_cluster() -> None:
    each = [decided(replica(me), {other: empty(other) for other in (1, 2, 3) if other != me}) for me in (1, 2, 3)]
    assert each == [formed(replica(1), replica(2), replica(3))] * 3


@pytest.mark.parametrize(
    "answers, expected_text",
    [
        ({2: empty(2)}, "node 3 does not answer yet"),
        ({2: empty(2), 3: None}, "node 3 does not answer yet"),
        ({2: empty(2), 3: empty(3, seed=b"another")}, "node 3 was started with another cluster.yml"),
        ({2: empty(2), 3: empty(2)}, "node 2 is listening on the peer address of node 3"),
    ],
)
def test_bootstrap_waits_for_a_silent_or_misconfigured_voter(
    answers: dict[int, peer_pb2.IdentifyResponse | None], expected_text: str
) -> None:
    assert expected_text in reason(decided(replica(1), answers))


def test_starting_node_joins_an_existing_cluster_that_lists_its_disk_id_even_if_a_voter_is_down() -> None:
    cluster = formed(replica(1), replica(2), replica(3))
    assert decided(replica(3), {1: None, 2: cluster.identify_response(replica(2))}) == cluster


def test_node_with_a_replaced_disk_waits_and_suggests_repair_node() -> None:
    cluster = formed(replica(1), replica(2), replica(3))
    waits = decided(replica(3, 999), {1: empty(1), 2: cluster.identify_response(replica(2))})
    assert re.search(r"which knows node .* with another disk", reason(waits))
    assert "repair-node 3" in reason(waits)


def test_node_with_a_replaced_disk_suggests_cluster_recover_only_if_there_is_no_controller() -> None:
    cluster = formed(replica(1), replica(2), replica(3))
    led = reason(decided(replica(3, 999), {1: cluster.identify_response(replica(1), has_controller=True)}))
    assert "cluster recover" not in led
    leaderless = reason(decided(replica(3, 999), {1: cluster.identify_response(replica(1))}))
    assert "It has none now: start the nodes" in leaderless
    assert "'raftmq cluster recover'" in leaderless
    vacant = reason(decided(replica(3, 999), {1: cluster.identify_response(replica(1), vacant_nodes=[3])}))
    assert "so this one can replace it. Run 'raftmq cluster repair-node 3'" in vacant
    assert "Restore" not in vacant


def test_wiped_node_suggests_the_add_node_command_if_it_was_removed_and_repair_node_otherwise() -> None:
    cluster = formed(replica(1), replica(2), replica(3))
    left = [peer_pb2.NodeAddress(node=node, peer_host="host", peer_port=9500 + node) for node in (1, 2)]
    assert "add-node 3" in reason(decided(replica(3, 999), {1: cluster.identify_response(replica(1), nodes=left)}))
    known = [*left, peer_pb2.NodeAddress(node=3, peer_host="host", peer_port=9503)]
    assert "repair-node 3" in reason(decided(replica(3, 999), {1: cluster.identify_response(replica(1), nodes=known)}))


def test_bootstrapping_node_offered_two_clusters_joins_the_one_that_lists_its_disk() -> None:
    """Only one of the two can have, or get, a majority: this disk was seen empty when the second was formed."""
    old = formed(replica(1), replica(2), replica(3))
    new = formed(replica(1), replica(2), replica(3, 999))
    assert decided(replica(3, 999), {1: old.identify_response(replica(1)), 2: new.identify_response(replica(2))}) == new


def test_non_voter_waits_for_the_voters_to_bootstrap_and_then_joins() -> None:
    cluster = formed(replica(1), replica(2), replica(3))
    assert "is not among the initial voters" in reason(decided(replica(4), {1: empty(1), 2: empty(2), 3: empty(3)}))
    assert decided(replica(4), {1: cluster.identify_response(replica(1))}) == cluster


def test_new_node_waits_if_its_peers_belong_to_different_clusters() -> None:
    one = formed(replica(1), replica(2), replica(3))
    two = formed(replica(1), replica(2), replica(3, 999))
    waits = decided(replica(4), {1: one.identify_response(replica(1)), 2: two.identify_response(replica(2))})
    assert "the nodes belong to different clusters" in reason(waits)


def test_node_does_not_join_a_cluster_with_another_name() -> None:
    """A wrong address in the configuration file leads to another cluster."""
    foreign = formed(replica(1), replica(2), replica(3), name="numbers")
    for me in (replica(4), replica(3)):
        assert re.search(
            r"is not named .*: check the addresses", reason(decided(me, {1: foreign.identify_response(replica(1))}))
        )


def test_bootstrapping_node_waits_if_another_node_answers_at_a_peers_address() -> None:
    cluster = formed(replica(1), replica(2), replica(3))
    assert "node 2 is listening on the peer address" in reason(
        decided(replica(3), {1: cluster.identify_response(replica(2))})
    )


def test_cluster_id_depends_on_the_name_the_seed_and_every_voter() -> None:
    members = (replica(1), replica(2), replica(3))
    ids = {
        cluster_id_of(NAME, SEED, members),
        cluster_id_of("other", SEED, members),
        cluster_id_of(NAME, b"other", members),
        cluster_id_of(NAME, SEED, (replica(1), replica(2), replica(3, 999))),
        cluster_id_of(NAME, SEED, members[:2]),
    }
    assert len(ids) == 5
    assert cluster_id_of(NAME, SEED, members[::-1]) == cluster_id_of(NAME, SEED, members)


def test_cluster_bootstrap_record_decodes_to_the_value_that_was_encoded() -> None:
    cluster = formed(replica(1), replica(2), replica(3))
    assert ClusterIdentity.decode(cluster.encode()) == cluster


# -- joining ---------------------------------------------------------------------------------------------------------


def configuration(nodes: int = 3) -> ClusterConfig:
    return ClusterConfig.model_validate(
        {
            "cluster": NAME,
            "nodes": [
                {"id": n, "client_port": 1000 + n, "peer_port": 2000 + n, "http_port": 3000 + n, "data": f"n{n}"}
                for n in range(1, nodes + 1)
            ],
        }
    )


@dataclass
class PendingIdentify:
    """An identify request that has no response yet."""

    asker: int
    asked: int
    answer: asyncio.Future[peer_pb2.IdentifyResponse]


@dataclass
class Voters:
    """Empty nodes that run the real ``join``. The test decides when each request is answered."""

    config: ClusterConfig
    stores: dict[int, MemoryStore] = field(default_factory=dict)
    questions: list[PendingIdentify] = field(default_factory=list)
    tasks: dict[int, asyncio.Task[ClusterIdentity]] = field(default_factory=dict)
    had_majority: set[str] = field(default_factory=set)
    """Clusters to which a majority of the first voters has belonged at some moment."""

    def start(self, node: int, store: int) -> None:
        """Start a node on an empty disk, discarding any previous disk."""
        if node in self.tasks:
            self.tasks[node].cancel()
        self.questions = [question for question in self.questions if question.asker != node]
        self.stores[node] = MemoryStore(node=NodeId(node), store_id=StoreId(store))

        async def identify(
            host: str, port: int, request: peer_pb2.IdentifyRequest, timeout_s: float
        ) -> peer_pb2.IdentifyResponse:
            question = PendingIdentify(node, port - 2000, asyncio.get_running_loop().create_future())
            self.questions.append(question)
            return await question.answer

        work = join(self.config.node(node), self.me(node), self.stores[node], identify, lambda reason: None)
        self.tasks[node] = asyncio.get_running_loop().create_task(work)

    def me(self, node: int) -> ReplicaId:
        return ReplicaId(NodeId(node), self.stores[node].identity.store_id)

    def formation(self, node: int) -> ClusterIdentity | None:
        return self.tasks[node].result() if self.tasks[node].done() else None

    def answer(self, question: PendingIdentify) -> None:
        """Respond with the asked node's current state."""
        self.questions.remove(question)
        cluster = self.formation(question.asked)
        me = self.me(question.asked)
        question.answer.set_result(
            empty_identify_response(me, self.config.seed_digest) if cluster is None else cluster.identify_response(me)
        )

    def refuse(self, question: PendingIdentify) -> None:
        self.questions.remove(question)
        question.answer.set_exception(Unavailable("cut off"))

    async def settle(self) -> None:
        """Run every node until its next request, and then record which clusters have a majority."""
        for _ in range(12):
            await asyncio.sleep(0)
        belongs = [cluster.cluster_id for node in self.tasks if (cluster := self.formation(node)) is not None]
        self.had_majority |= {cluster for cluster in belongs if 2 * belongs.count(cluster) > len(VOTERS)}

    async def end(self) -> None:
        for task in self.tasks.values():
            task.cancel()
        await asyncio.gather(*self.tasks.values(), return_exceptions=True)


async def schedule(seed: int) -> Voters:
    """Run three voters whose requests are answered or refused in a seeded order, and replace one disk on the way."""
    rng = Random(seed)
    voters = Voters(configuration())
    for node in (1, 2, 3):
        voters.start(node, 100 + node)
    await voters.settle()
    replaced_at = rng.randrange(24)
    replaced = rng.choice((1, 2, 3))
    for step in range(60):
        if step == replaced_at:
            voters.start(replaced, 900 + replaced)
        elif voters.questions:
            question = rng.choice(voters.questions)
            (voters.refuse if rng.random() < 0.05 else voters.answer)(question)
        await voters.settle()
    return voters


@pytest.fixture
def no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(formation, "PAUSE_S", 0)


SCHEDULES = 800


async def test_bootstrap_never_forms_two_majorities_when_a_disk_is_replaced(no_pauses: None) -> None:
    formed_ones = 0
    for seed in range(SCHEDULES):
        voters = await schedule(seed)
        assert len(voters.had_majority) <= 1, f"seed {seed}"
        formed_ones += len(voters.had_majority)
        await voters.end()
    assert formed_ones > SCHEDULES // 2, "otherwise nothing was tried"


async def test_bootstrap_simulation_finds_a_split_brain_if_peer_confirmation_is_disabled(
    no_pauses: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This shows that the random schedules can detect a split into two clusters."""
    monkeypatch.setattr(formation, "has_peer_in_cluster", lambda formation, answers: True)
    for seed in range(SCHEDULES):
        voters = await schedule(seed)
        await voters.end()
        if len(voters.had_majority) > 1:
            return
    pytest.fail("no schedule led to two clusters")


async def test_bootstrap_forms_no_cluster_if_voters_vanish_before_confirming(no_pauses: None) -> None:
    voters = Voters(configuration())
    for node in (1, 2, 3):
        voters.start(node, 100 + node)
    await voters.settle()
    for question in [question for question in voters.questions if question.asker == 1]:
        voters.answer(question)
    await voters.settle()
    again = [question for question in voters.questions if question.asker == 1]
    assert [question.asked for question in again] == [2, 3], "what was heard once is asked once more"
    for question in again:
        voters.refuse(question)
    await voters.settle()
    assert voters.formation(1) is None
    assert stored_cluster_identity(voters.stores[1], NAME) is None
    await voters.end()


def answering(answers: dict[int, peer_pb2.IdentifyResponse]) -> formation.Identify:
    async def identify(
        host: str, port: int, request: peer_pb2.IdentifyRequest, timeout_s: float
    ) -> peer_pb2.IdentifyResponse:
        if port - 2000 not in answers:
            raise Unavailable("not up")
        return answers[port - 2000]

    return identify


def fail_on_wait(reason: str) -> None:
    raise AssertionError(reason)


async def test_cluster_bootstrap_record_survives_a_crash_right_after_the_node_joins() -> None:
    config = configuration()
    seed = config.seed_digest
    store = MemoryStore(node=NodeId(1), store_id=StoreId(101))
    answers = {n: empty_identify_response(replica(n), seed) for n in (2, 3)}
    cluster = await join(config.node(1), replica(1), store, answering(answers), fail_on_wait)
    store.crash()
    assert stored_cluster_identity(store.reopen(), NAME) == cluster


async def test_data_directory_rejects_a_different_cluster_name() -> None:
    store = MemoryStore(node=NodeId(1), store_id=StoreId(101))
    await join(configuration(1).node(1), replica(1), store, answering({}), fail_on_wait)
    with pytest.raises(StorageRefused, match="data directory belongs to a cluster that is not named 'renamed'"):
        stored_cluster_identity(store, "renamed")


async def test_bootstrap_retries_a_stalled_write(no_pauses: None) -> None:
    config = configuration(1)
    store = MemoryStore(node=NodeId(1), store_id=StoreId(101))
    store.stall_next_write()
    cluster = await join(config.node(1), replica(1), store, answering({}), fail_on_wait)
    store.crash()
    assert stored_cluster_identity(store.reopen(), NAME) == cluster


async def test_single_node_bootstraps_a_cluster() -> None:
    config = configuration(1)
    store = MemoryStore(node=NodeId(1), store_id=StoreId(101))
    cluster = await join(config.node(1), replica(1), store, answering({}), fail_on_wait)
    assert cluster.voters == (replica(1),)


async def test_bootstrap_reports_each_reason_for_waiting_once(no_pauses: None) -> None:
    config = configuration()
    answers: dict[int, peer_pb2.IdentifyResponse] = {}
    reasons: list[str] = []
    rounds = 0
    inner = answering(answers)

    async def identify(
        host: str, port: int, request: peer_pb2.IdentifyRequest, timeout_s: float
    ) -> peer_pb2.IdentifyResponse:
        nonlocal rounds
        rounds += 1
        if rounds == 8:
            answers[2] = empty_identify_response(replica(2), config.seed_digest)
        if rounds == 16:
            answers[3] = empty_identify_response(replica(3), config.seed_digest)
        return await inner(host, port, request, timeout_s)

    store = MemoryStore(node=NodeId(1), store_id=StoreId(101))
    await join(config.node(1), replica(1), store, identify, reasons.append)
    assert [text[:6] for text in reasons] == ["node 2", "node 3"]
