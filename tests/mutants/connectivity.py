"""Bugs in the relaying of peer connections. They stop clients or exhaust a relay."""

from __future__ import annotations

from raftmq.node.replica.manager import ReplicaManager
from raftmq.node.transport import path_dialer, path_finder, server, tunnel
from raftmq.node.transport.path_finder import PathFinder
from raftmq.node.transport.peer_stream import PeerLink
from raftmq.node.transport.route_table import RouteTable
from tests.mutants.table import Patch, mutant, rewrite

AREA = "connectivity"
PROGRESS = "tests/testing/sim/test_progress.py"
PATHS = "tests/node/transport/test_path_finder.py"
TUNNELS = "tests/node/transport/test_relayed_connections.py"


@mutant(AREA)
def nothing_is_relayed(patch: Patch) -> None:
    """No node offers to relay, so clients wait for as long as one link is cut."""
    patch.setattr(RouteTable, "make_offer", lambda table, peers: {})


@mutant(AREA, PROGRESS, "test_clients_get_on_with_five_nodes_in_a_line")
def only_neighbours_are_offered(patch: Patch) -> None:
    """Nodes that need two relays stay apart."""
    rewrite(patch, RouteTable, "make_offer", "self.list_detours(node)", "[]")


@mutant(AREA, PROGRESS, "test_clients_get_on_with_one_link_cut_and_its_traffic_returns")
def relayed_for_ever(patch: Patch) -> None:
    """Connections never return to a link that has healed."""
    rewrite(patch, PathFinder, "_restore_direct_when_stable", "self._switch_path(peer, DIRECT)", "pass")


@mutant(AREA, PATHS, "test_lossy_link_is_left_at_a_stall_and_not_used_while_it_is_slower_than_the_relay")
def stalls_start_no_search(patch: Patch) -> None:
    """A link is left only when a connection times out, which on a lossy one may be never."""
    patch.setattr(PathFinder, "on_stall", lambda finder, node: None)


@mutant(AREA, PATHS, "test_lossy_link_is_left_at_a_stall_and_not_used_while_it_is_slower_than_the_relay")
def return_to_a_lossy_link(patch: Patch) -> None:
    """A check of the direct path counts however long it takes."""
    rewrite(patch, PathFinder, "_is_direct_path_good", "head_start_ends) > 0", "head_start_ends) > 60")


@mutant(AREA, PATHS, "test_link_is_not_used_while_it_flaps")
def return_to_a_flapping_link(patch: Patch) -> None:
    """Checks of the direct path count although others failed between them."""
    rewrite(patch, PathFinder, "_restore_direct_when_stable", "else 0", "else passed")


@mutant(AREA, PATHS, "test_link_that_relapses_must_be_steady_for_twice_as_long")
def relapses_are_forgotten(patch: Patch) -> None:
    """A link that fails every few seconds stalls its clients each time."""
    patch.setattr(path_finder, "DOUBLINGS_MAX", 0)


@mutant(AREA, PATHS, "test_peer_that_freezes_again_and_again_is_never_relayed")
def link_blamed_for_a_frozen_peer(patch: Patch) -> None:
    """A peer's own pauses count as outages of the link to it."""
    patch.setattr(PathFinder, "_on_no_path", lambda finder, peer: None)


@mutant(AREA, TUNNELS, "test_link_that_drops_only_large_packets_is_bypassed")
def path_checked_with_small_packets(patch: Patch) -> None:
    """A link with a wrong MTU passes its check."""
    for module in (path_dialer, server):
        patch.setattr(module, "PADDING", b"")


@mutant(AREA, TUNNELS, "test_death_of_a_relay_is_not_taken_for_that_of_the_peer")
def relayed_peer_probed_directly(patch: Patch) -> None:
    """A firewall's rejection on the broken link counts as proof that the peer is dead."""
    rewrite(patch, PeerLink, "_run_stream_and_probe", "if path != DIRECT:", "if False:")


@mutant(AREA, TUNNELS, "test_relay_holds_bounded_memory_for_a_target_that_reads_nothing")
def relay_memory_unbounded(patch: Patch) -> None:
    """Each tunnel to a frozen node fills its whole window."""
    patch.setattr(tunnel.Relay, "enforce_memory_limit", lambda relay: None)


@mutant(AREA, PROGRESS, "test_node_without_a_replica_learns_of_a_new_leader_that_it_has_just_taken_for_dead")
def leader_notice_dropped(patch: Patch) -> None:
    """A node drops the only announcement of a new leader, and forwards to the old one for good."""
    rewrite(
        patch,
        ReplicaManager,
        "on_frame",
        "                    self._leader_table.store_announcement(notice)",
        " " * 20 + "pass",
    )


@mutant(
    AREA,
    "tests/protocols/amqp/transient/test_broken_link.py",
    "test_consumer_of_a_transient_queue_on_another_node_is_not_cancelled",
)
def transient_queue_given_up_before_the_relay(patch: Patch) -> None:
    """One broken link cancels the consumers of a transient queue, and so deletes it if it is an auto-delete queue."""
    rewrite(patch, PathFinder, "has_detour", "self._routes.list_detours(node)", "[]")
