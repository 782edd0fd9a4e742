"""Bugs of the controller: decisions, who leads what, and what nodes make of the metadata."""

from __future__ import annotations

from dataclasses import replace
from types import MappingProxyType
from typing import Any

from raftmq.core.metadata import topics
from raftmq.core.raft.types import Role
from raftmq.node.controller import reconciler
from raftmq.node.controller.control_loop import NodeSessions
from raftmq.node.controller.controller import Controller
from raftmq.node.controller.proposal_batching import MetadataChangeQueue
from raftmq.node.controller.reconciler import ReplayProgress
from raftmq.node.replica.liveness.leader_tracking import LeaderTable
from raftmq.node.replica.local_replicas import LocalReplicas
from tests.mutants.table import Patch, instead, mutant

AREA = "controller"
DECISIONS_IN_ORDER = "tests/node/controller/test_controller_decisions.py"
LEADING = "tests/node/replica/test_leader_table.py"


@mutant(
    AREA,
    DECISIONS_IN_ORDER,
    "test_metadata_change_still_commits_if_its_caller_is_cancelled_and_does_not_block_the_next",
)
def decide_on_an_old_image(patch: Patch) -> None:
    """The controller decides before everything in its log is applied."""
    patch.setattr(MetadataChangeQueue, "_is_caught_up", staticmethod(lambda group: True))


@mutant(
    AREA,
    "tests/node/controller/test_reconciler.py",
    "test_metadata_replay_after_a_restart_creates_and_removes_no_replica",
)
def reconcile_by_the_past(patch: Patch) -> None:
    """Replicas are created and removed while the log of the metadata is still being replayed."""
    patch.setattr(ReplayProgress, "is_current", lambda self: True)


@mutant(
    AREA,
    "tests/node/controller/test_reconciler.py",
    "test_restarted_node_considers_its_metadata_stale_until_a_controller_is_elected",
)
def deny_topics_while_replaying(patch: Patch) -> None:
    """A node says that a topic does not exist before it has learnt which topics there are."""
    patch.setattr(Controller, "is_current", lambda self: True)


@mutant(AREA, "tests/node/controller/test_reconciler.py", "test_replicas_are_created_and_removed_with_their_topic")
def deleted_replicas_stay(patch: Patch) -> None:
    """A node keeps its replica of a topic that was deleted."""
    patch.setattr(reconciler, "_should_delete_replica", lambda group_id, image: False)


@mutant(AREA)
def two_leaders_told(patch: Patch) -> None:
    """A candidate says that it leads."""

    @instead(patch, LocalReplicas, "leader_of")
    def telling(leader_of: Any, self: LocalReplicas, group_id: Any) -> Any:
        group = self.group(group_id)
        if group is not None and group.node.role is Role.CANDIDATE:
            return group.me.node, group.node.term
        return leader_of(self, group_id)


@mutant(AREA, LEADING, "test_cached_in_sync_set_is_not_overwritten_by_an_older_term_or_empty_leader_announcement")
def old_notice_wins(patch: Patch) -> None:
    """Whatever is heard last of who leads is believed, however old it is."""

    def learn(self: LeaderTable, notice: Any) -> None:
        self.known[notice.group] = notice
        self._events.on_leader_known(notice)

    patch.setattr(LeaderTable, "store_announcement", learn)


@mutant(AREA)
def name_not_looked_up(patch: Patch) -> None:
    """A topic is created although its name is taken."""

    @instead(patch, topics, "create_topic")
    def creating(create: Any, image: Any, wish: Any, policy: Any, *rest: Any) -> Any:
        others = MappingProxyType({name: topic for name, topic in image.topics.items() if name != wish.name})
        return create(replace(image, topics=others), wish, policy, *rest)


@mutant(AREA, "tests/node/controller/test_sessions.py", "test_silent_node_is_fenced_and_unfenced_when_it_responds")
def nobody_is_unfenced(patch: Patch) -> None:
    """A node that comes back stays fenced."""
    observe = NodeSessions.observe
    patch.setattr(NodeSessions, "observe", lambda self, image, now: (observe(self, image, now)[0], []))
