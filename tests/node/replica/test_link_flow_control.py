"""Flow control when one node lags in so many Raft groups that their appends would overflow its link and send queue."""

from __future__ import annotations

from functools import partial

import pytest

from raftmq.common.ids import GroupId, NodeId, Tick
from raftmq.core.raft.types import Membership
from raftmq.core.records.batch import check_batch, make_batch
from raftmq.node.io_interfaces import Channel, Frame
from raftmq.node.partition.leader.append import Ack, Acks, PendingAppend
from raftmq.node.replica.io_rounds import AT_ONCE, LinkFlowControl
from raftmq.node.replica.write_backlog import BYTES_MAX
from raftmq.node.transport.codec import decode_frame, encode_frame, parse_frame
from raftmq.node.transport.send_queue import SendQueue, SendQueueLimits
from raftmq.v1 import types_pb2
from tests.support.replica.appends import request
from tests.support.replica.world import World

pytestmark = pytest.mark.extended

GROUPS = [GroupId(number) for number in range(1, 31)]
LEADER = NodeId(1)
DOWN = NodeId(3)
BYTES_PER_MS = 2_000
KIB = 1024


class SlowLink(World):
    """A world in which frames from node 1 to node 3 pass the production send queue and travel at ``BYTES_PER_MS``."""

    def __init__(self, tail_bytes: int) -> None:
        self.queues = {channel: SendQueue(SendQueueLimits(max_bytes=1024 * KIB)) for channel in Channel}
        self.busy: set[Channel] = set()
        self.overflows = 0
        self.bytes = 0
        super().__init__(tail_bytes=tail_bytes)

    def has_room(self, source: NodeId, target: NodeId, channel: Channel, more: int) -> bool:
        return (source, target) != (LEADER, DOWN) or self.queues[channel].has_room(channel, more)

    def send(self, source: NodeId, target: NodeId, channel: Channel, frame: Frame) -> None:
        if (source, target) != (LEADER, DOWN) or (source, target) in self.cut:
            super().send(source, target, channel, frame)
        elif self.queues[channel].offer(encode_frame(frame)):
            self._carry(channel)
        else:
            self.overflows += 1
            self.queues[channel].clear()
            self._at(100, self.nodes[LEADER], partial(self.nodes[LEADER].replicas.on_peer_up, DOWN, channel))

    def _carry(self, channel: Channel) -> None:
        if channel in self.busy or (data := self.queues[channel].take()) is None:
            return
        self.busy.add(channel)

        def arrive() -> None:
            self.busy.discard(channel)
            self.bytes += len(data)
            source = self.nodes[LEADER]
            target = self.nodes[DOWN]
            decoded = decode_frame(parse_frame(data), source.replica, target.replica)
            target.replicas.on_frame(source.info, decoded.frame)
            self._carry(channel)

        self._at(len(data) // BYTES_PER_MS + 1, self.nodes[LEADER], arrive)

    def behind(self, groups: list[GroupId] = GROUPS, batches: int = 3) -> None:
        """Let one node lead all groups, and let another miss batches of 50 KiB in each of `groups`."""
        members = Membership(frozenset(node.replica for node in self.nodes.values()))
        for group in GROUPS:
            for node in self.nodes.values():
                node.replicas.create(group, members, eager=node.number == LEADER)
        assert self.run(20_000, lambda: all(self.group(LEADER, group).can_serve() for group in GROUPS))
        self.cut_off(DOWN)
        for _ in range(batches):
            answers: list[object] = []
            for group in groups:
                self.append(group, answers)
            assert self.run(10_000, lambda answers=answers: len(answers) == len(groups))  # type: ignore[misc]
            assert all(isinstance(answer, Ack) for answer in answers)

    def append(self, group: GroupId, answers: list[object], size: int = 50 * KIB) -> None:
        batch = check_batch(make_batch([types_pb2.Record(value=bytes(size))]), max_batch_bytes=1024 * KIB)
        replicas = self.nodes[LEADER].replicas
        now = self.time.tick()
        leadership = replicas.leadership(group)
        assert leadership is not None
        append = PendingAppend(request(batch, Acks.QUORUM), now, Tick(now + 10_000), answers.append)
        leadership.append(append, now, self.time.wall_ms())
        replicas.touch(group)

    def is_level(self, groups: list[GroupId] = GROUPS) -> bool:
        return all(self.group(DOWN, g).node.last_index == self.group(LEADER, g).node.last_index for g in groups)


def test_node_lagging_in_many_raft_groups_catches_up_at_link_speed_without_send_buffer_overflow() -> None:
    for tail_bytes in (100 * KIB, 64 * 1024 * KIB):  # read back from disk, or sent from memory
        world = SlowLink(tail_bytes)
        world.behind()
        missing = 3 * 50 * KIB * len(GROUPS)
        world.bytes, began = 0, world.time.now
        world.heal()
        assert world.run(60_000, world.is_level), world.bytes
        assert world.overflows == 0
        assert world.bytes < 1.1 * missing
        assert world.time.now - began < 1.5 * missing / BYTES_PER_MS


def test_raft_groups_blocked_by_a_full_peer_link_resume_in_order_a_few_at_a_time() -> None:
    full = {DOWN}
    links = LinkFlowControl(lambda node, channel, more: node not in full and more < 1_000)
    groups = [GroupId(number) for number in range(AT_ONCE + 3, 0, -1)]
    assert not any(links.has_capacity(group, DOWN, Channel.BULK) for group in groups)
    assert links.begin() == [], "there is no room yet"
    full.clear()
    assert links.begin() == groups[:AT_ONCE]
    assert links.begin() == groups[AT_ONCE:]
    assert links.begin() == []
    assert links.has_capacity(groups[0], DOWN, Channel.BULK)
    links.fill(DOWN, Channel.BULK, 1_000)
    assert not links.has_capacity(groups[1], DOWN, Channel.BULK), "what this round sends counts, too"
    assert links.has_capacity(groups[1], DOWN, Channel.RAFT), "the other stream has a queue of its own"
    links.begin()
    assert links.has_capacity(groups[1], DOWN, Channel.BULK)


def test_new_large_entry_reaches_a_follower_while_other_groups_still_catch_up() -> None:
    world = SlowLink(512 * KIB)
    *behind, busy = GROUPS[:9]
    world.behind(behind, batches=40)
    world.heal()
    assert world.run(5_000, lambda: world.bytes > 1024 * KIB)
    world.append(busy, [], 400 * KIB)
    world.bytes = 0
    assert world.run(60_000, lambda: world.bytes > 400 * KIB and world.is_level([busy]))
    assert world.bytes < 2 * 1024 * KIB, "the other groups lack 15 MB"


def test_groups_with_new_entries_and_groups_that_catch_up_take_turns_on_a_full_link() -> None:
    links = LinkFlowControl(lambda node, channel, more: more == 0)
    served = []
    behind, busy = GROUPS[:2]
    for _ in range(5):
        links.begin()
        for group in (behind, behind, busy, busy):
            if links.has_capacity(group, DOWN, Channel.BULK, urgent=group == busy):
                links.fill(DOWN, Channel.BULK, KIB)
                served.append(group)
    assert served[1:] == [behind, busy, behind, busy]


class ChannelRecordingWorld(World):
    """Records the channels on which the first node sends entries to the third."""

    def __init__(self) -> None:
        self.channels: list[Channel] = []
        super().__init__()
        members = Membership(frozenset(node.replica for node in self.nodes.values()))
        for group in GROUPS[:2]:
            for node in self.nodes.values():
                node.replicas.create(group, members, eager=node.number == LEADER)
        assert self.run(20_000, lambda: all(self.is_level(group) for group in GROUPS[:2]))

    def send(self, source: NodeId, target: NodeId, channel: Channel, frame: Frame) -> None:
        if target == DOWN and any(getattr(one.message, "entries", ()) for one in frame.messages):
            self.channels.append(channel)
        super().send(source, target, channel, frame)

    def is_level(self, group: GroupId) -> bool:
        leader = self.group(LEADER, group)
        return leader.can_serve() and self.group(DOWN, group).node.last_index == leader.node.last_index

    def commit(self, group: GroupId, *sizes: int) -> None:
        replicas = self.nodes[LEADER].replicas
        now = self.time.tick()
        answers = []
        for size in sizes:
            batch = check_batch(make_batch([types_pb2.Record(value=bytes(size))]), max_batch_bytes=8 * 1024 * KIB)
            append = PendingAppend(request(batch, Acks.QUORUM), now, Tick(now + 10_000), answers.append)
            replicas.leadership(group).append(append, now, self.time.wall_ms())
        replicas.touch(group)
        self.run(500)
        assert [type(answer) for answer in answers] == [Ack] * len(sizes)


def test_large_raft_entry_is_sent_on_the_bulk_connection_and_small_ones_on_the_raft_connection() -> None:
    world = ChannelRecordingWorld()
    world.channels.clear()
    for size in (200 * KIB, 900 * KIB, KIB):
        world.commit(GROUPS[0], size)
    assert world.channels == [Channel.RAFT, Channel.BULK, Channel.RAFT]


def test_small_append_follows_a_large_one_on_the_bulk_connection() -> None:
    world = ChannelRecordingWorld()
    world.channels.clear()
    world.commit(GROUPS[0], 900 * KIB, 200 * KIB)
    assert set(world.channels) == {Channel.BULK}


def test_large_append_waits_until_the_small_one_before_it_has_arrived(monkeypatch) -> None:
    world = ChannelRecordingWorld()
    follower = world.group(DOWN, GROUPS[0]).node
    send = world.send
    first = follower.last_index
    arrived = {}

    def recording(source: NodeId, target: NodeId, channel: Channel, frame: Frame) -> None:
        if target == DOWN:
            arrived.setdefault(channel, follower.last_index - first)
        send(source, target, channel, frame)

    monkeypatch.setattr(world, "send", recording)
    world.commit(GROUPS[0], 200 * KIB, 900 * KIB)
    assert arrived == {Channel.RAFT: 0, Channel.BULK: 1}
    assert world.is_level(GROUPS[0])


def test_follower_with_a_write_backlog_gets_only_small_appends_until_it_drains() -> None:
    world, (large, small) = ChannelRecordingWorld(), GROUPS[:2]
    backlog = world.nodes[DOWN].replicas.write_backlog
    backlog.size += BYTES_MAX + 1
    world.run(500)
    world.commit(large, 100 * KIB)
    world.commit(small, KIB)
    assert (world.is_level(large), world.is_level(small)) == (False, True)
    backlog.size -= BYTES_MAX + 1
    assert world.run(1_000, lambda: world.is_level(large))
