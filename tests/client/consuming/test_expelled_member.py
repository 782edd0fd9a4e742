"""Tests a consumer group member that first learns from a commit that it has been removed."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace

import pytest

from raftmq.client.consuming.membership import Partition
from raftmq.errors import FencedMember, UnknownMember
from tests.client.fake_group import HOUR_MS, KEY, Coordinator, PartitionListener, consumer

pytestmark = pytest.mark.usefixtures("records")


async def test_expelled_member_stops_reading_and_rejoins_immediately() -> None:
    coordinator = Coordinator()
    listener = PartitionListener()
    async with consumer(coordinator, listener) as member:
        await anext(member)
        await member.commit()
        record = await anext(member)
        assert record.offset == 1
        coordinator.expel_all()
        with pytest.raises(UnknownMember):
            await member.commit()
        assert member.assignment == (), "what it read may be others' by now"
        again = await anext(member)
        assert again.offset == 1, "what was not committed comes again, under the new membership"
        await member.commit()
        assert coordinator.committed == 2
    assert len(set(coordinator.joined)) == len(coordinator.joined) == 2
    assert listener.lost == [[KEY]], "once"


async def test_member_rejoins_when_an_auto_commit_reveals_its_expulsion() -> None:
    coordinator = Coordinator()
    listener = PartitionListener()
    async with consumer(coordinator, listener, commit="after") as member:
        await anext(member)
        coordinator.expel_all()
        await anext(member)  # the first is done, and to be committed
        await coordinator.is_joined.wait()
        await listener.is_lost.wait()
    assert len(set(coordinator.joined)) == 2


async def test_fenced_static_member_does_not_rejoin() -> None:
    """Commits do not carry the instance id, so only a heartbeat reveals that another member has it now."""
    coordinator = Coordinator()
    listener = PartitionListener()
    coordinator.is_fenced = True
    async with consumer(coordinator, listener, instance_id="till-1") as member:
        await anext(member)
        coordinator.expel_all()
        with pytest.raises(UnknownMember):
            await member.commit()
        with pytest.raises(FencedMember):
            await anext(member)
    assert len(coordinator.joined) == 1


async def test_member_does_not_rejoin_if_a_heartbeat_confirms_its_membership() -> None:
    """The commit was rejected by a coordinator with outdated state."""
    coordinator = Coordinator()
    listener = PartitionListener()
    coordinator.is_forgiving = True
    async with consumer(coordinator, listener) as member:
        await anext(member)
        coordinator.expel_all()
        with pytest.raises(UnknownMember):
            await member.commit()
        coordinator.expelled.clear()
        assert (await anext(member)).offset == 0
    assert len(coordinator.joined) == 1


async def test_on_assigned_is_not_called_if_the_group_session_timed_out_during_offset_fetch() -> None:
    """The process may have been suspended, for example, and the partition may now belong to another member."""
    coordinator = Coordinator()
    listener = PartitionListener()
    fetched: list[int] = []
    member = consumer(coordinator, listener)

    def assigned(_: Sequence[Partition]) -> None:
        assert len(fetched) == 2, "the second time its session is valid"

    async def fetch(partitions: Sequence[Partition]) -> None:
        fetched.append(len(partitions))
        member._committer.committed[KEY] = 0
        hour_s = HOUR_MS / 1000 if len(fetched) > 1 else 0
        member._membership._valid_until = asyncio.get_running_loop().time() + hour_s

    member._settings = replace(member._settings, on_assigned=assigned)
    member._committer.fetch = fetch  # type: ignore[method-assign, assignment]
    async with member:
        assert (await anext(member)).offset == 0


async def test_group_consumer_keeps_its_partitions_after_a_rejection_meant_for_another_member_id() -> None:
    coordinator = Coordinator()
    listener = PartitionListener()
    async with consumer(coordinator, listener) as member:
        await anext(member)
        member._membership.on_member_rejected("somebody else")
        assert member.assignment == (KEY,)
        assert (await anext(member)).offset == 1
    assert not listener.lost
