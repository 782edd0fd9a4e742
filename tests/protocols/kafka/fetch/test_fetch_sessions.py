"""Fetch sessions: the protocol on a simulated node, and the limits of the cache."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from raftmq.core.records.kafka_batch import split_batches
from raftmq.node.scheduling.memory_budget import MemoryBudget
from raftmq.protocols.kafka.fetch import fetch_sessions
from raftmq.protocols.kafka.fetch.fetch_sessions import (
    BUDGET_SHARE,
    EVICTION_S,
    INT32_MAX,
    PARTITION_BYTES,
    FetchSession,
    FetchSessions,
    Partitions,
    update,
)
from raftmq.protocols.kafka.wire.errors import ErrorCode
from tests.support.kafka.simulated import (
    allow,
    batch,
    by_partition,
    delete_records,
    enforce_acls,
    fetch,
    fetch_response,
    new_topic,
    one_node,
    produce,
)
from tests.support.protocols.simulated import FrontEndCluster

pytestmark = pytest.mark.extended

NOT_FOUND = ErrorCode.FETCH_SESSION_ID_NOT_FOUND
WRONG_EPOCH = ErrorCode.INVALID_FETCH_SESSION_EPOCH
LARGE = batch(b"x" * 20_000)


@pytest.fixture(scope="module")
def cluster() -> Iterator[FrontEndCluster]:
    with one_node() as cluster:
        yield cluster


STEPS = st.tuples(
    st.sampled_from(["produce", "produce", "seek", "seek", "forget", "trim", "grow", "fetch", "fetch"]),
    st.integers(0, 2),
    st.integers(-1, 3),
)


@pytest.mark.quick
@settings(max_examples=30, deadline=None)
@given(steps=st.lists(STEPS, min_size=10, max_size=30), version=st.sampled_from([7, 11, 12]))
@example(steps=[("produce", 0, 0), ("seek", 0, 1), ("fetch", 0, 0), ("seek", 0, 0)], version=11)
def test_incremental_fetch_session_matches_full_fetches(
    cluster: FrontEndCluster, steps: list[tuple[str, int, int]], version: int
) -> None:
    def state(partition: Any) -> tuple[int, ...]:
        return partition.error_code, partition.log_start_offset, partition.last_stable_offset, partition.high_watermark

    async def scenario() -> None:
        topic = await new_topic(cluster, 2)
        ends = [0, 0]
        wanted = {0: 0, 1: 0}
        sent = dict[int, int]()
        seen = dict[int, tuple[int, ...]]()
        session_id = epoch = 0
        async with cluster.kafka_requests(1) as kafka, cluster.grpc() as client:
            for action, index, offset in [("fetch", 0, 0), *steps, ("fetch", 0, 0)]:
                if action == "produce" and index < len(ends):
                    await produce(kafka, topic, index, LARGE if offset % 2 else batch(b"small"))
                    ends[index] += 1
                elif action == "seek":
                    wanted[index] = offset
                elif action == "forget":
                    wanted.pop(index, None)
                elif action == "trim" and index < len(ends):
                    await delete_records(cluster, topic, index, ends[index])
                elif action == "grow" and len(ends) == 2:
                    await client.admin.alter_topic(topic, partitions=3)
                    await asyncio.sleep(1)  # virtual time
                    ends.append(0)
                elif action == "fetch":
                    changed = {index: offset for index, offset in wanted.items() if sent.get(index) != offset}
                    forgotten = [{"topic": topic, "partitions": sorted(sent.keys() - wanted.keys())}]
                    response = await fetch_response(
                        kafka, topic, changed, version, session_id=session_id, session_epoch=epoch,
                        forgotten_topics_data=forgotten, max_wait_ms=100,
                    )  # fmt: skip
                    assert (response.error_code, bool(response.session_id)) == (0, bool(wanted))
                    session_id, epoch, sent = response.session_id, epoch + 1 if wanted else 0, dict(wanted)
                    news, full = by_partition(response), await fetch(kafka, topic, wanted, max_wait_ms=100)
                    for index, one in news.items():
                        assert one.records or one.error_code or state(one) != seen.get(index), "it is no news"
                    seen = {index: state(news[index]) if index in news else seen[index] for index in wanted}
                    assert news.keys() <= wanted.keys()
                    assert seen == {index: state(one) for index, one in full.items()}
                    for index, one in full.items():
                        assert one.records == (news[index].records if index in news else b"")
                        wanted[index] = one.high_watermark if one.records else wanted[index]
            await client.admin.delete_topic(topic)

    cluster.run(scenario())


def test_fetch_session_is_bound_to_its_id_epoch_and_connection(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        topic = await new_topic(cluster, 1)
        budget = cluster.sim.node_cores[0].local_partitions.budget

        async def ask(kafka: Any, session_id: int, epoch: int) -> tuple[int, int, int]:
            positions = {0: 0} if epoch in (0, -1) else {}
            response = await fetch_response(kafka, topic, positions, session_id=session_id, session_epoch=epoch)
            return response.error_code, response.session_id, len(response.responses)

        async with cluster.kafka_requests(1) as kafka, cluster.kafka_requests(1) as other:
            _, first, _ = await ask(kafka, 0, 0)
            assert await ask(other, first, 1) == (NOT_FOUND, 0, 0)
            assert await ask(other, first, -1) == (0, 0, 1)
            assert await ask(kafka, first + 1, 1) == (NOT_FOUND, 0, 0)
            assert await ask(kafka, first, 2) == (WRONG_EPOCH, 0, 0)
            assert await ask(kafka, first, 1) == (0, first, 0)
            assert await ask(kafka, first, 1) == (WRONG_EPOCH, 0, 0)
            _, second, _ = await ask(kafka, first, 0)
            assert await ask(kafka, first, 2) == (NOT_FOUND, 0, 0)
            assert await ask(kafka, second, -1) == (0, 0, 1)
            assert (await ask(kafka, second, 1), budget.used_bytes) == ((NOT_FOUND, 0, 0), 0)
            await ask(kafka, 0, 0)
            assert budget.used_bytes
        await asyncio.sleep(1)  # virtual time
        assert not budget.used_bytes

    cluster.run(scenario())


def test_fetch_session_rotates_partitions_when_responses_are_small(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        topic = await new_topic(cluster, 3)
        served = []
        changed = dict.fromkeys(range(3), 0)
        session_id = 0
        async with cluster.kafka_requests(1) as kafka:
            for index in (0, 0, 1, 1, 2, 2):
                await produce(kafka, topic, index, LARGE)
            for epoch in range(6):
                response = await fetch_response(
                    kafka, topic, changed, session_id=session_id, session_epoch=epoch, max_bytes=1
                )
                (one,) = (one for one in by_partition(response).values() if one.records)
                assert len(split_batches(one.records)) == 1
                served.append(one.partition_index)
                changed = {one.partition_index: served.count(one.partition_index)}
                session_id = response.session_id
        assert served == [0, 1, 2, 0, 1, 2]

    cluster.run(scenario())


def test_revoked_acl_applies_to_an_open_fetch_session(
    cluster: FrontEndCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        topic = await new_topic(cluster, 1)
        rules = await allow(cluster, topic, "read")
        async with cluster.kafka_requests(1) as producer, cluster.grpc() as client:
            await produce(producer, topic, 0, LARGE)
            enforce_acls(cluster, monkeypatch)
            async with cluster.kafka_requests(1) as kafka:
                session_id = (await fetch_response(kafka, topic, {0: 0}, session_epoch=0)).session_id
                await client.admin.remove_rules(rules)
                denied = (await fetch(kafka, topic, {}, session_id=session_id, session_epoch=1))[0]
                await client.admin.add_rules(rules)
                allowed = (await fetch(kafka, topic, {}, session_id=session_id, session_epoch=2))[0]
        assert denied.error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED
        assert (denied.records, denied.high_watermark) == (b"", -1)
        assert (allowed.error_code, len(allowed.records)) == (0, len(LARGE))

    cluster.run(scenario())


def test_new_quota_applies_to_an_open_fetch_session(cluster: FrontEndCluster) -> None:
    async def scenario() -> None:
        topic = await new_topic(cluster, 1)
        async with cluster.kafka_requests(1) as kafka, cluster.grpc() as client:
            session_id = (await fetch_response(kafka, topic, {0: 0}, session_epoch=0)).session_id
            await produce(kafka, topic, 0, LARGE)
            await client.admin.set_quota("test", fetch_bytes_per_s=len(LARGE) // 5)
            response = await fetch_response(kafka, topic, {}, session_id=session_id, session_epoch=1)
            assert len(by_partition(response)[0].records) == len(LARGE)
            assert round(response.throttle_time_ms, -3) == 4_000
            await client.admin.delete_quota("test")

    cluster.run(scenario())


def request(partitions: int, session: FetchSession | None = None) -> Any:
    wanted = [
        SimpleNamespace(partition=index, fetch_offset=0, partition_max_bytes=1, current_leader_epoch=-1)
        for index in range(partitions)
    ]
    named = {} if session is None else {"session_id": session.id, "session_epoch": session.epoch}
    return SimpleNamespace(topics=[SimpleNamespace(topic="t", partitions=wanted)], forgotten_topics_data=(), **named)


def open_session(cache: FetchSessions, count: int, now_s: float = 0) -> Any:
    partitions: Partitions = {}
    return cache.open("ann", partitions, update(partitions, request(count)), now_s)


def test_fetch_session_rejects_another_principal_and_wraps_its_epoch_from_max_to_1() -> None:
    cache = FetchSessions(MemoryBudget())
    session = open_session(cache, 1)
    session.epoch = INT32_MAX
    assert cache.resume(session, "bob", request(0, session), 0) == NOT_FOUND
    assert (cache.resume(session, "ann", request(0, session), 0), session.epoch) == (ErrorCode.NONE, 1)


@pytest.mark.parametrize(
    ("age_s", "unused_s", "partitions", "is_evicted"),
    [(EVICTION_S, 0, 9, False), (EVICTION_S + 1, 0, 2, False), (EVICTION_S + 1, 0, 3, True), (200, 150, 1, True)],
)
def test_fetch_session_cache_when_full_evicts_an_idle_session_or_an_old_one_with_fewer_partitions(
    monkeypatch: pytest.MonkeyPatch, age_s: float, unused_s: float, partitions: int, is_evicted: bool
) -> None:
    monkeypatch.setattr(fetch_sessions, "SESSIONS_MAX", 1)
    cache = FetchSessions(MemoryBudget())
    first = open_session(cache, 2)
    cache.resume(first, "ann", request(0, first), age_s - unused_s)
    assert (open_session(cache, partitions, age_s) is not None, len(cache)) == (is_evicted, 1)
    assert cache.resume(first, "ann", request(0, first), age_s) == (NOT_FOUND if is_evicted else ErrorCode.NONE)


@given(st.lists(st.tuples(st.sampled_from(["open", "grow", "close"]), st.integers(1, 30), st.integers(0, 100))))
def test_fetch_session_cache_stays_within_its_memory_limit_and_frees_it_on_close(
    steps: list[tuple[str, int, int]],
) -> None:
    limit = 40 * PARTITION_BYTES
    budget = MemoryBudget(limit * BUDGET_SHARE)
    cache = FetchSessions(budget)
    sessions = []
    now_s = 0
    for action, count, pause_s in steps:
        now_s += pause_s
        if action == "open":
            sessions += filter(None, [open_session(cache, count, now_s)])
        elif sessions and action == "grow":
            session = sessions[count % len(sessions)]
            cache.resume(session, "ann", request(count, session), now_s)
        elif sessions:
            sessions[count % len(sessions)].close()
        assert sum(len(session.partitions) for session in sessions) * PARTITION_BYTES <= budget.used_bytes <= limit
    for session in sessions:
        session.close()
    assert (budget.used_bytes, len(cache)) == (0, 0)
