"""Kafka's consumer group protocol with server-side assignment (KIP-848), on a node whose Raft groups are fakes."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import replace
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock
from uuid import UUID

import pytest

from raftmq.common.ids import NodeId
from raftmq.core.consumer_groups.types import Assignor
from raftmq.errors import LeadershipLost, NoLeader
from raftmq.node.net.interceptor import CallCounts
from raftmq.protocols.kafka.groups.classic_coordinator import ClassicGroupHandlers
from raftmq.protocols.kafka.groups.classic_group import State
from raftmq.protocols.kafka.groups.consumer_protocol import LEAVE, PAUSE, SESSION_MS, ConsumerHeartbeatHandler
from raftmq.protocols.kafka.groups.find_coordinator import FindCoordinatorHandler
from raftmq.protocols.kafka.groups.group_admin import GroupAdminHandlers
from raftmq.protocols.kafka.groups.group_coordinators import AuthorizedGroupName, GroupCoordinators
from raftmq.protocols.kafka.groups.offsets import OffsetHandlers
from raftmq.protocols.kafka.session import KafkaSession
from raftmq.protocols.kafka.share.share_admin import ShareAdminHandlers
from raftmq.protocols.kafka.share.share_members import ShareMemberHandlers
from raftmq.protocols.kafka.share.share_store import ShareGroupStore
from raftmq.protocols.kafka.wire.errors import ErrorCode
from raftmq.v1 import groups_pb2
from tests.node.broker.cluster import ORDERS, Node, running
from tests.node.broker.fakes import FakeTransactions, image_of, topic_record
from tests.support.broker.group_service import commit, committed, join, lead

pytestmark = pytest.mark.extended

GROUP = "g"
TOPIC_ID = UUID(int=ORDERS.topic_id)


class Clients:
    """Sends the requests of Kafka clients to one node, and returns the responses."""

    def __init__(self, node: Node) -> None:
        access = node.access
        coordinators = GroupCoordinators(access)
        self.find = FindCoordinatorHandler(access, lambda number: ("host", number)).find_coordinator
        classic = ClassicGroupHandlers(coordinators)
        self.classic = classic
        self.members = ConsumerHeartbeatHandler(coordinators, classic)
        self.offsets = OffsetHandlers(coordinators, classic)
        store = ShareGroupStore(access, 30_000)
        share = ShareAdminHandlers(access, ShareMemberHandlers(access, coordinators, classic, store), store)
        self.tools = GroupAdminHandlers(coordinators, classic, self.members, share)
        self.coordinators = coordinators
        self.node = node
        self.session = KafkaSession(node.access, CallCounts(), "10.0.0.1", client_id="client")

    async def beat(self, member: str, epoch: int = 0, owned: list[int] | None = None, **values: Any) -> SimpleNamespace:
        """A heartbeat, with all of a member's settings at epoch 0."""
        request: dict[str, Any] = dict.fromkeys(
            ("instance_id", "rack_id", "subscribed_topic_names", "subscribed_topic_regex", "server_assignor")
        )
        request |= {"group_id": GROUP, "member_id": member, "member_epoch": epoch, "rebalance_timeout_ms": -1}
        if epoch == 0:
            request |= {"subscribed_topic_names": ["orders"], "rebalance_timeout_ms": 300_000}
            owned = []
        topics = None if owned is None else [SimpleNamespace(topic_id=TOPIC_ID, partitions=owned)]
        answer = await self.members.heartbeat(
            SimpleNamespace(**request | {"topic_partitions": topics} | values), 1, self.session
        )
        assigned = None
        if "assignment" in answer:
            assigned = [n for topic in answer["assignment"]["topic_partitions"] for n in topic["partitions"]]
        return SimpleNamespace(
            code=answer.get("error_code", 0), epoch=answer.get("member_epoch"), assigned=assigned, answer=answer
        )

    async def join_group(self, member_id: str = "", protocol_type: str = "consumer") -> Any:
        join = SimpleNamespace(
            group_id=GROUP, session_timeout_ms=45_000, rebalance_timeout_ms=-1, member_id=member_id,
            group_instance_id="a", protocol_type=protocol_type, protocols=[SimpleNamespace(name="range", metadata=b"")],
        )  # fmt: skip
        return await self.classic.join_group(join, 6, self.session)

    async def leave_classic(self, member_id: str) -> None:
        leave = SimpleNamespace(group_id=GROUP, members=[SimpleNamespace(member_id=member_id, group_instance_id=None)])
        assert "error_code" not in (await self.classic.leave_group(leave, 4, self.session))["members"][0]

    async def join_classic(self, protocol_type: str = "consumer") -> str:
        """Join as the only member of the classic protocol, and return the member id."""
        joined = await self.join_group(protocol_type=protocol_type)
        member_id: str = joined["member_id"]
        share = SimpleNamespace(member_id=member_id, assignment=b"all")
        sync = SimpleNamespace(
            group_id=GROUP, generation_id=joined["generation_id"], assignments=[share], member_id=member_id,
            group_instance_id=None,
        )  # fmt: skip
        assert (await self.classic.sync_group(sync, 4, self.session))["assignment"] == b"all"
        return member_id

    async def fetch(self, *, stable: bool) -> dict[int, tuple[int, int]]:
        """Code and committed offset of each partition."""
        topic = SimpleNamespace(name="orders", partition_indexes=[0, 1])
        request = SimpleNamespace(group_id=GROUP, topics=[topic], require_stable=stable)
        (found,) = (await self.offsets.offset_fetch(request, 7, self.session))["topics"]
        return {
            one["partition_index"]: (one.get("error_code", 0), one.get("committed_offset", -1))
            for one in found["partitions"]
        }

    async def commit(self, member: str, epoch: int, metadata: str | None = None, **offsets: int) -> dict[str, int]:
        """Commit offsets by partition, written as "p0", and return the error codes. `metadata` goes with the first
        offset."""
        partitions = [
            SimpleNamespace(
                partition_index=int(name[1:]), committed_offset=offset, committed_leader_epoch=-1,
                committed_metadata=metadata if name == next(iter(offsets)) else None,
            )
            for name, offset in offsets.items()
        ]  # fmt: skip
        topics = [SimpleNamespace(name="orders", partitions=partitions)]
        request = SimpleNamespace(
            group_id=GROUP, member_id=member, generation_id=epoch, group_instance_id=None, topics=topics
        )
        answer = await self.offsets.offset_commit(request, 9, self.session)
        return {f"p{one['partition_index']}": one["error_code"] for one in answer["topics"][0]["partitions"]}


@pytest.fixture
async def clients(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Clients]:
    for module in ("classic_coordinator", "consumer_protocol"):
        monkeypatch.setattr(f"raftmq.protocols.kafka.groups.{module}.SWITCH_PAUSE_S", 0)
    async with running(1) as (node,):
        lead(node)
        clients = Clients(node)
        found = await clients.find(SimpleNamespace(key=GROUP, key_type=0), 3, clients.session)
        assert (found["node_id"], found["port"]) == (1, 1)
        yield clients


async def test_partition_is_reassigned_only_after_its_owner_revokes_it(clients: Clients) -> None:
    first = await clients.beat("a")
    assert (first.code, first.assigned) == (0, [0, 1, 2])
    second = await clients.beat("b+/==")  # as clients make their ids
    assert (second.assigned, second.answer["heartbeat_interval_ms"]) == ([], 2_000), "nothing is free yet"
    response = await clients.beat("a", first.epoch)
    assert len(response.assigned) == 2
    (moving,) = {0, 1, 2} - set(response.assigned)
    await clients.beat("a", response.epoch)  # null: it still has what it had
    assert (await clients.beat("b+/==", second.epoch)).assigned == []
    assert await clients.commit("a", response.epoch, **{f"p{moving}": 7}) == {f"p{moving}": 0}
    await clients.beat("a", response.epoch, owned=response.assigned)
    assert (await clients.beat("b+/==", second.epoch)).assigned == [moving]
    late = await clients.commit("a", response.epoch, **{f"p{moving}": 8, f"p{response.assigned[0]}": 3})
    assert late == {f"p{moving}": ErrorCode.STALE_MEMBER_EPOCH, f"p{response.assigned[0]}": 0}
    assert await committed(clients.node) == {("orders", moving): 7, ("orders", response.assigned[0]): 3}


async def revoke_a_partition_that_its_owner_never_heard_of(clients: Clients) -> SimpleNamespace:
    """Give a partition to member "a" and revoke it for "c", between two of its heartbeats. Return the second one."""
    await clients.beat("a")
    second = await clients.beat("b")
    kept = (await clients.beat("a", second.epoch)).assigned
    await clients.beat("a", second.epoch, owned=kept)
    await clients.beat("b", LEAVE)
    await clients.beat("c")
    response = await clients.beat("a", second.epoch)
    assert response.assigned == kept, "the member sees no change, so it will not report its partitions again"
    return response


async def test_member_need_not_revoke_a_partition_that_it_never_heard_of(clients: Clients) -> None:
    response = await revoke_a_partition_that_its_owner_never_heard_of(clients)
    await clients.beat("a", response.epoch)
    assert (await clients.beat("c", response.epoch)).assigned == list({0, 1, 2} - set(response.assigned))


async def test_coordinator_of_a_later_term_assumes_that_members_have_heard_of_all_their_partitions(
    clients: Clients, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another node may have told them in between."""
    response = await revoke_a_partition_that_its_owner_never_heard_of(clients)
    term = clients.coordinators.term(GROUP)
    monkeypatch.setattr(clients.coordinators, "term", lambda _: term + 2)
    await clients.beat("a", response.epoch)
    assert (await clients.beat("c", response.epoch)).assigned == []


async def test_kafka_and_grpc_consumers_share_a_group(clients: Clients) -> None:
    grpc = await join(clients.node, "grpc")
    kafka = await clients.beat("kafka")
    owned = (await join(clients.node, "grpc", member_epoch=grpc.member_epoch)).assigned
    answer = await clients.node.groups.Heartbeat(
        groups_pb2.HeartbeatRequest(group=GROUP, member_id="grpc", member_epoch=kafka.epoch, owned=owned)
    )
    kept = set(answer.assigned[0].partitions)
    taken = set((await clients.beat("kafka", kafka.epoch)).assigned)
    assert (kept & taken, kept | taken, bool(taken)) == (set(), {0, 1, 2}, True)
    described = await clients.tools.consumer_group_describe(
        SimpleNamespace(group_ids=[GROUP], include_authorized_operations=False), 1, clients.session
    )
    (group,) = described["groups"]
    assert (group["group_state"], group["assignor_name"]) == ("Stable", "uniform")
    hosts = {member["member_id"]: member["client_host"] for member in group["members"]}
    assert hosts == {"grpc": "/", "kafka": "/10.0.0.1"}


async def test_leaving_member_frees_its_partitions_and_a_silent_one_expires(clients: Clients) -> None:
    first = await clients.beat("a")
    await clients.beat("b")
    left = await clients.beat("a", LEAVE)
    assert (left.code, left.epoch) == (0, LEAVE)
    assert (await clients.beat("b", 2)).assigned == [0, 1, 2]
    assert (await clients.beat("a", first.epoch)).code == ErrorCode.UNKNOWN_MEMBER_ID
    clients.node.clock.now += SESSION_MS + 1
    clients.node.coordinator.run_maintenance()
    assert (await clients.beat("b", 3)).code in (ErrorCode.FENCED_MEMBER_EPOCH, ErrorCode.UNKNOWN_MEMBER_ID)


async def test_returning_static_member_gets_its_previous_assignment(clients: Clients) -> None:
    await clients.beat("a", instance_id="i")
    await clients.beat("b")
    response = await clients.beat("a", 2)
    assert (await clients.beat("a", PAUSE, instance_id="i")).epoch == PAUSE
    assert (await clients.beat("again", instance_id="i")).assigned == response.assigned
    assert (await clients.beat("a", 2)).code == ErrorCode.FENCED_INSTANCE_ID, "it is not to join again"


async def test_regex_subscription_matches_existing_and_new_topics(clients: Clients) -> None:
    def both(answer: SimpleNamespace) -> list[tuple[int, list[int]]]:
        topics = answer.answer["assignment"]["topic_partitions"]
        return [(topic["topic_id"].int, list(topic["partitions"])) for topic in topics]

    first = await clients.beat("a", subscribed_topic_names=[], subscribed_topic_regex="s.*|new.*")
    assert both(first) == [(2, [0])]
    newer = topic_record("newer", [5], topic_id=9)
    clients.node.cluster.image = image_of(*clients.node.cluster.image.topics.values(), newer)
    assert both(await clients.beat("a", first.epoch)) == [(2, [0]), (9, [0])]
    none = await clients.beat("b", subscribed_topic_names=None, subscribed_topic_regex="nothing")
    assert (none.code, none.assigned) == (0, [])
    assert (await clients.beat("c", subscribed_topic_regex="(")).code == ErrorCode.INVALID_REGULAR_EXPRESSION


async def test_invalid_consumer_heartbeats_and_commits_get_kafka_error_codes(clients: Clients) -> None:
    assert (await clients.beat("a", 5)).code == ErrorCode.UNKNOWN_MEMBER_ID
    assert (await clients.beat("a", server_assignor="other")).code == ErrorCode.UNSUPPORTED_ASSIGNOR
    joined = await clients.beat("a")
    assert (await clients.beat("a", joined.epoch + 9)).code == ErrorCode.FENCED_MEMBER_EPOCH
    assert await clients.commit("", -1, p0=1) == {"p0": ErrorCode.UNKNOWN_MEMBER_ID}
    clients.node.host.leaders = dict.fromkeys(clients.node.host.leaders, NodeId(2))
    assert (await clients.beat("a", joined.epoch)).code == ErrorCode.NOT_COORDINATOR


async def test_group_switches_between_classic_and_kip_848_only_when_empty_and_fences_former_members(
    clients: Clients,
) -> None:
    classic = await clients.join_classic()
    assert (await clients.beat("new")).code == ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
    assert (await clients.beat("expired", 3)).code == ErrorCode.UNKNOWN_MEMBER_ID
    await clients.leave_classic(classic)
    assert (await clients.beat("new", subscribed_topic_names=None)).assigned == [0, 1, 2]
    assert (await clients.join_group())["error_code"] == ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
    assert (await clients.join_group(classic))["error_code"] == ErrorCode.UNKNOWN_MEMBER_ID
    await clients.beat("new", LEAVE)
    await clients.join_classic()


async def test_static_member_switches_between_classic_and_kip_848_without_a_session_timeout(clients: Clients) -> None:
    await clients.join_classic()
    assert (await clients.beat("other", instance_id="b")).code == ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
    assert (await clients.beat("new", instance_id="a")).assigned == [0, 1, 2]
    assert (await clients.join_group())["error_code"] == ErrorCode.COORDINATOR_LOAD_IN_PROGRESS, "it still runs"
    await clients.beat("new", PAUSE)
    await clients.join_classic()


async def test_classic_static_member_replaced_by_a_kip_848_member_gets_fenced_instance_id(clients: Clients) -> None:
    classic = await clients.join_classic()
    group = clients.classic.group(AuthorizedGroupName(GROUP))
    group.members["b"] = replace(group.members[classic], member_id="b", instance_id="b")
    assert (await clients.beat("new", instance_id="a")).code == ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
    assert (list(group.members), group.state) == (["b"], State.JOINING)
    assert (await clients.join_group(classic))["error_code"] == ErrorCode.FENCED_INSTANCE_ID


async def test_new_member_does_not_change_the_majoritys_assignor(clients: Clients) -> None:
    for member, assignor in (("a", "range"), ("b", "range"), ("visitor", "uniform")):
        assert (await clients.beat(member, server_assignor=assignor)).code == 0
    assert clients.coordinators.find_group(AuthorizedGroupName(GROUP)).assignor is Assignor.RANGE


async def test_consumers_and_connect_workers_cannot_share_a_group(clients: Clients) -> None:
    worker = await clients.join_classic("connect")
    assert (await clients.beat("a")).code == ErrorCode.INCONSISTENT_GROUP_PROTOCOL
    await clients.leave_classic(worker)
    await clients.beat("a")
    assert (await clients.join_group(protocol_type="connect"))["error_code"] == ErrorCode.INCONSISTENT_GROUP_PROTOCOL


async def test_kip_848_join_that_loses_a_race_to_a_classic_member_gets_a_retriable_error(clients: Clients) -> None:
    call = clients.session.call

    async def overtaken(*arguments: Any, **options: Any) -> Any:
        await clients.join_classic()
        return await call(*arguments, **options)

    clients.session.call = overtaken
    assert (await clients.beat("a")).code == ErrorCode.COORDINATOR_LOAD_IN_PROGRESS


async def test_classic_join_that_loses_a_race_to_a_kip_848_member_gets_unknown_member_id(clients: Clients) -> None:
    overtaken = (await clients.join_group())["member_id"]
    assert (await clients.beat("a")).assigned == [0, 1, 2]
    assert (await clients.join_group(overtaken))["error_code"] == ErrorCode.UNKNOWN_MEMBER_ID
    assert not clients.classic.group(AuthorizedGroupName(GROUP)).members


async def test_consumer_group_describe_does_not_find_a_group_without_members(clients: Clients) -> None:
    await clients.node.groups.CommitOffsets(commit(("orders", 0, 5)))
    described = await clients.tools.consumer_group_describe(
        SimpleNamespace(group_ids=[GROUP], include_authorized_operations=False), 1, clients.session
    )
    assert described["groups"] == [{"group_id": GROUP, "error_code": ErrorCode.GROUP_ID_NOT_FOUND}]


@pytest.mark.parametrize("seed", range(5))
async def test_kip_848_group_never_assigns_a_partition_to_two_members_under_random_churn(
    clients: Clients, seed: int
) -> None:
    """Members join, leave, revoke late and lose responses. Each reads its assigned partitions until it revokes them."""
    rng = Random(seed)
    reads: dict[str, set[int]] = {}
    epochs: dict[str, int] = {}
    for step in range(150):
        name = f"m{rng.randrange(4)}"
        if name not in reads:
            answer = await clients.beat(name)
        elif rng.random() < 0.1:
            await clients.beat(name, LEAVE)
            del reads[name]
            continue
        else:
            owned = sorted(reads[name]) if rng.random() < 0.5 else None
            answer = await clients.beat(name, epochs[name], owned)
        assert answer.code == 0, step
        if name in reads and rng.random() < 0.2:
            continue  # the answer is lost
        epochs[name], assigned = answer.epoch, set(answer.assigned)
        others = set().union(*(partitions for other, partitions in reads.items() if other != name))
        assert not assigned & others, step
        gives_up = rng.random() < 0.7
        reads[name] = assigned if gives_up else assigned | reads.get(name, set())
    for _ in range(4):
        for name in reads:
            answer = await clients.beat(name, epochs[name], sorted(reads[name]))
            epochs[name], reads[name] = answer.epoch, set(answer.assigned)
    assert sorted(partition for partitions in reads.values() for partition in partitions) == [0, 1, 2]


async def test_oversize_offset_metadata_fails_only_its_partition(clients: Clients) -> None:
    codes = await clients.commit("", -1, metadata="ü" * 2_049, p0=1, p1=2)
    assert codes == {"p0": ErrorCode.OFFSET_METADATA_TOO_LARGE, "p1": 0}
    assert await committed(clients.node) == {("orders", 1): 2}


async def test_delete_groups_gets_group_id_not_found_after_the_last_classic_member_leaves(clients: Clients) -> None:
    await clients.leave_classic(await clients.join_classic())
    deleted = await clients.tools.delete_groups(SimpleNamespace(groups_names=[GROUP]), 2, clients.session)
    assert deleted["results"] == [{"group_id": GROUP, "error_code": ErrorCode.GROUP_ID_NOT_FOUND}], (
        "nothing is left of it"
    )


async def test_offset_commit_without_a_member_id_gets_unknown_member_id_while_a_classic_member_is_stored(
    clients: Clients,
) -> None:
    """It commits without its member id, while the coordinator's log still lists it."""
    await clients.join_classic()
    clients.classic.group(AuthorizedGroupName(GROUP)).members.clear()
    assert await clients.commit("", -1, p0=1) == {"p0": ErrorCode.UNKNOWN_MEMBER_ID}


@pytest.mark.quick
@pytest.mark.parametrize("is_classic", [True, False])
async def test_offset_commit_forwarded_by_a_former_coordinator_can_advance_but_never_rewind_the_offset(
    is_classic: bool,
) -> None:
    """A client repeats a commit at the new coordinator and goes on, while the former one still holds the original."""
    async with running(1, 2) as nodes:
        lead(nodes[0])
        nodes[1].host.leaders = nodes[0].host.leaders
        coordinator, former = map(Clients, nodes)
        await coordinator.find(SimpleNamespace(key=GROUP, key_type=0), 3, coordinator.session)
        nodes[1].cluster.image = nodes[0].cluster.image
        member = (await coordinator.join_classic(), 1) if is_classic else ("a", (await coordinator.beat("a")).epoch)
        assert await former.commit(*member, p0=5) == {"p0": 0}
        assert await coordinator.commit(*member, p0=9) == {"p0": 0}
        assert await former.commit(*member, p0=9) == {"p0": 0}
        assert await former.commit(*member, p0=5) == {"p0": ErrorCode.NOT_COORDINATOR}
        assert await former.commit(*member, p0=5, p1=1) == dict.fromkeys(("p0", "p1"), ErrorCode.NOT_COORDINATOR)
        assert (await coordinator.fetch(stable=False))[0] == (0, 9)
        assert await coordinator.commit(*member, p0=5) == {"p0": 0}
        assert (await coordinator.fetch(stable=False))[0] == (0, 5)


@pytest.mark.parametrize("error", [NoLeader, LeadershipLost])
async def test_offset_commit_without_a_leader_sends_the_client_to_another_coordinator(error, monkeypatch) -> None:
    async with running(1) as (node,):
        lead(node)
        clients = Clients(node)
        await clients.find(SimpleNamespace(key=GROUP, key_type=0), 3, clients.session)
        member = await clients.join_classic()
        monkeypatch.setattr(clients.session, "call", AsyncMock(side_effect=error("cut off")))
        assert await clients.commit(member, 1, p0=5) == {"p0": ErrorCode.NOT_COORDINATOR}


async def test_require_stable_fetch_fails_only_for_pending_transactional_offsets(clients: Clients) -> None:
    """Older producers do not name the member for which they commit."""
    clients.node.view.transactions = FakeTransactions()
    member_id = await clients.join_classic()
    assert await clients.commit(member_id, 1, p0=3, p1=5) == {"p0": 0, "p1": 0}
    partition = SimpleNamespace(
        partition_index=0, committed_offset=7, committed_leader_epoch=-1, committed_metadata=None
    )
    request = SimpleNamespace(
        transactional_id="biller", producer_id=9, producer_epoch=0, group_id=GROUP, member_id="", generation_id=-1,
        group_instance_id=None, topics=[SimpleNamespace(name="orders", partitions=[partition])],
    )  # fmt: skip
    answer = await clients.offsets.txn_offset_commit(request, 2, clients.session)
    assert [one["error_code"] for one in answer["topics"][0]["partitions"]] == [0]
    assert await clients.fetch(stable=False) == {0: (0, 3), 1: (0, 5)}
    assert await clients.fetch(stable=True) == {0: (ErrorCode.UNSTABLE_OFFSET_COMMIT, -1), 1: (0, 5)}
