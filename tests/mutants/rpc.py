"""Bugs in the links between nodes. The simulator has a network of its own, so tests have to catch these."""

from __future__ import annotations

from typing import Any

from raftmq.core.raft.progress import Progress
from raftmq.node.transport import liveness_probe, peer_rpc_client, peer_stream, resolver, server
from raftmq.node.transport.transport import GrpcTransport
from raftmq.node.transport.wire import headers, outbound
from raftmq.node.transport.wire.grpc_call import Call
from raftmq.node.transport.wire.http2_connection import Http2Connection
from raftmq.node.transport.wire.inbound import InboundCall
from tests.mutants.table import Patch, instead, mutant

AREA = "links"
PEER_STREAM = "tests/node/transport/test_peer_stream.py"
PROGRESS = "tests/core/raft/test_progress.py"
PROXIES = "tests/node/transport/test_http2_proxies.py"
RESOLVER = "tests/node/transport/test_resolver.py"
SLOW_LINKS = "tests/node/transport/test_slow_links.py"
WIRE = "tests/node/transport/test_http2_connection.py"


@mutant(AREA, WIRE, "test_http2_connection_window_is_replenished")
def no_connection_credit(patch: Patch) -> None:
    """The flow-control window of a connection is never replenished, so each link stalls after 2 GiB."""

    patch.setattr(Http2Connection, "_count_received", lambda self, _size: None)


@mutant(AREA, WIRE, "test_http2_window_update_is_sent_while_a_large_data_frame_is_still_arriving")
def credit_for_whole_frames_only(patch: Patch) -> None:
    """A receiver gives no credit until a frame is complete, so a slow link looks dead."""

    @instead(patch, Call, "_send_window_update")
    def give_credit(original: Any, self: Call) -> None:
        if not self.connection._data_frame_bytes_left:
            original(self)


@mutant(AREA, SLOW_LINKS, "test_peer_server_acks_keepalives_and_periodically_acks_a_partly_received_message")
def no_progress_acks(patch: Patch) -> None:
    """A stream acknowledges only keepalives, which wait behind the data on a slow link."""
    patch.setattr(server._InboundRaftStream, "count_received", Call.count_received)


@mutant(AREA, SLOW_LINKS, "test_slow_large_request_does_not_time_out_while_bytes_arrive")
def slow_request_times_out(patch: Patch) -> None:
    """A forwarded request is refused after a fixed time, although its bytes are still arriving."""
    patch.setattr(InboundCall, "_check_arrival_timeout", lambda self, _received: self.on_silence())


@mutant(AREA, PROGRESS, "test_raft_leader_sends_an_empty_append_when_in_flight_appends_stay_unanswered")
def resend_what_is_in_flight(patch: Patch) -> None:
    """A leader sends its whole window again when no reply comes within half an election timeout."""

    @instead(patch, Progress, "retry")
    def retry(original: Any, self: Progress, *when: Any) -> Any:
        found = original(self, *when)
        if self._is_loss_check_due:
            self.restart()
        return found


@mutant(AREA, PROGRESS, "test_raft_leader_sends_an_empty_append_when_in_flight_appends_stay_unanswered")
def never_check_for_loss(patch: Patch) -> None:
    """A leader whose window is full waits forever for replies to appends that were lost."""

    @instead(patch, Progress, "retry")
    def retry(original: Any, self: Progress, *when: Any) -> Any:
        found = original(self, *when)
        self._is_loss_check_due = False
        return found


@mutant(AREA, RESOLVER, "test_cached_address_survives_a_dns_failure_but_not_name_removal")
def forget_resolved_addresses(patch: Patch) -> None:
    """Every dial depends on a lookup of its own, so a slow name server keeps nodes apart."""

    @instead(patch, resolver.Resolver, "resolve")
    def resolve(original: Any, _self: resolver.Resolver, *address: Any) -> Any:
        return original(resolver.Resolver(), *address)


@mutant(AREA, PROXIES, "test_calls_beyond_the_stream_limit_use_more_connections_until_the_load_falls")
def one_forward_connection(patch: Patch) -> None:
    """All forwarded calls share one connection, so long polls use up a proxy's stream limit."""
    patch.setattr(peer_rpc_client, "FORWARD_CONNECTIONS_MAX", 1)


@mutant(AREA, PROXIES, "test_unresponsive_peer_behind_a_proxy_fails_calls_with_unknown_outcome_and_later_reconnects")
def trust_the_ping_of_a_proxy(patch: Patch) -> None:
    """A stream relies on HTTP/2 pings, which a proxy answers even if the node behind it is unreachable."""
    patch.setattr(Http2Connection, "use_keepalive", lambda _self, _send: None)


@mutant(AREA, PEER_STREAM, "test_peer_is_not_reported_lost_when_its_proxy_restarts")
def proxy_restart_is_node_down(patch: Patch) -> None:
    """A connection that a restarting proxy refuses is taken as proof that the node behind it is down."""
    patch.setattr(peer_stream._StreamCall, "is_proxied", False)


@mutant(AREA, PROXIES, "test_peer_is_not_reported_lost_when_the_proxy_cuts_its_stream")
def probe_a_proxy_with_tls(patch: Patch) -> None:
    """A plain-text HTTP/2 proxy is probed with a TLS handshake, and its hanging up counts as the node being down."""
    patch.setattr(liveness_probe, "GREETING", liveness_probe.client_hello())


@mutant(AREA, PEER_STREAM, "test_a_node_that_was_wrongly_reported_lost_is_reported_again_when_it_dies")
def report_node_down_once(patch: Patch) -> None:
    """After a false report that a process is gone, its real death is not reported."""
    reported: set[tuple[Any, ...]] = set()

    @instead(patch, GrpcTransport, "on_peer_lost")
    def on_peer_lost(original: Any, *report: Any) -> None:
        if report not in reported:
            reported.add(report)
            original(*report)


def _refuse(patch: Patch, *, always: bool) -> None:
    @instead(patch, Call, "fail")
    def fail(original: Any, self: Call, reason: str, **_: bool) -> None:
        original(self, reason, is_refused=always)


@mutant(AREA, PROXIES, "test_call_rejected_by_goaway_is_retried_and_earlier_calls_finish")
def goaway_outcome_unknown(patch: Patch) -> None:
    """A call behind a GOAWAY fails with an unknown outcome, although it was not processed."""
    _refuse(patch, always=False)


@mutant(AREA, WIRE, "test_call_reset_by_rst_stream_has_an_unknown_outcome")
def repeat_any_failed_call(patch: Patch) -> None:
    """Every call that breaks off counts as not processed, so a forwarded write can be applied twice."""
    _refuse(patch, always=True)


@mutant(AREA, WIRE, "test_hpack_table_size_update_is_sent_once_after_the_size_shrinks")
def ignore_header_table_size(patch: Patch) -> None:
    """A smaller HPACK table size is not confirmed, so a strict peer closes the connection."""

    @instead(patch, Http2Connection, "_on_settings")
    def on_settings(original: Any, self: Http2Connection, settings: Any) -> None:
        original(self, settings)
        self._table_size_update = None


@mutant(AREA, WIRE, "test_the_http_status_of_a_proxy_is_mapped_and_shown")
def hide_http_status(patch: Patch) -> None:
    """The HTTP status of a proxy's error page is neither mapped nor shown."""
    for module in (outbound, headers):
        patch.setattr(module, "is_http_error", lambda _headers: False)
