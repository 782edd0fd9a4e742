"""Observes and disturbs a consumer group member, which takes access to the private parts of `GroupConsumer`."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Any

from raftmq.client.consuming.group_consumer import GroupConsumer
from raftmq.client.consuming.membership import Partition
from raftmq.client.net.coordinator import CoordinatorClient
from raftmq.common.rpc import AnyMethod
from raftmq.errors import FencedMember, RaftmqError, StaleMember, UnknownMember
from raftmq.v1 import groups_pb2


@dataclass
class OffsetCommit:
    """One commit, with all of its attempts. The response sets the last two fields."""

    member_id: str
    epoch: int
    offsets: dict[Partition, int]
    starts: set[Partition]
    """The partitions in which the commit sets the group's starting offset, before anything is read."""
    refused: dict[Partition, str] = field(default_factory=dict)
    """The reason for each partition whose offset was refused."""
    is_doubtful: bool = False
    """Whether an earlier attempt may have committed the refused offsets."""


class RecordedOffsetCalls(CoordinatorClient, ABC):
    """Takes over a consumer's calls for offsets, so that even its automatic commits reach the history."""

    def __init__(self, consumer: GroupConsumer) -> None:
        commits = consumer._committer
        super().__init__(commits._calls.router, commits._calls.group)
        self._consumer = consumer

    def install(self) -> None:
        self._consumer._committer._calls = self

    @abstractmethod
    def record_commit(self, commit: OffsetCommit) -> AbstractContextManager[None]:
        """Record a commit on entry, and its response or error on exit."""

    async def call(self, method: AnyMethod, request: Any, **options: Any) -> Any:
        if not isinstance(request, groups_pb2.CommitOffsetsRequest):
            return await super().call(method, request, **options)
        offsets = {(entry.topic, entry.partition): entry.offset for entry in request.offsets}
        starts = (
            self._consumer._starting_partitions.keys() - self._consumer._committer.committed.keys()
        ) & offsets.keys()
        commit = OffsetCommit(request.member_id, request.member_epoch, offsets, starts)
        with self.record_commit(commit):
            response = await super().call(method, request, **options)
            commit.refused = {
                (rejection.topic, rejection.partition): rejection.error.reason for rejection in response.refused
            }
            commit.is_doubtful = options["doubt"].is_there
        return response


def set_member_id_factory(consumer: GroupConsumer, new_id: Callable[[], str]) -> None:
    """Replace the random member ids of a consumer that has not joined yet, so that a run can be repeated."""
    consumer._membership.new_id = new_id
    consumer._membership.member_id = new_id()


async def try_commit(consumer: GroupConsumer) -> None:
    """Commit, and ignore the errors that time or the next heartbeat will fix."""
    try:
        await consumer.commit()
    except RaftmqError as error:
        if not error.retriable and not isinstance(error, (UnknownMember, StaleMember, FencedMember)):
            raise


async def simulate_process_pause(consumer: GroupConsumer, sleep: Callable[[], Awaitable[object]]) -> None:
    """Imitate a paused process, which sends no heartbeats, and commits before it notices its expired session."""
    await consumer._membership.stop()
    await sleep()
    await try_commit(consumer)
    consumer._membership.start()
