"""Authenticates HTTP clients by a console session, a password, a token or a certificate, like the gRPC listener."""

from __future__ import annotations

from aiohttp import web

from raftmq.common.auth.audit import client_address
from raftmq.common.auth.principals import Caller
from raftmq.common.tls import node_dns_name
from raftmq.errors import NotReady, Unauthenticated
from raftmq.node.net.listener_info import current_listener
from raftmq.server.observe.node_components import NodeParts


def session_cookie_name(request: web.Request, cluster_id: str) -> str:
    """Return the name of the session cookie.

    Cookies belong to a host regardless of the port, so the name includes the cluster id. Browsers accept a ``__Host-``
    cookie only from this exact host, and only over TLS.
    """
    return f"{'__Host-' if request.secure else ''}raftmq-{cluster_id}"


def caller_from_certificate(request: web.Request) -> Caller:
    """Return the caller that the client's certificate identifies."""
    certificate = None if request.transport is None else request.transport.get_extra_info("peercert")
    return current_listener.get().caller_of(certificate)


def accepts_passwords(request: web.Request) -> bool:
    """Return whether the client may send a password: over TLS, or to a listener that allows it without."""
    return current_listener.get().accepts_passwords(is_encrypted=request.secure)


def presents_node_certificate(request: web.Request, observed: NodeParts) -> bool:
    """Return whether the client presents this node's own certificate, as 'raftmq up' does for its health checks."""
    certificate = (request.transport and request.transport.get_extra_info("peercert")) or {}
    own_name = node_dns_name(observed.config.host_id, observed.config.cluster.cluster)
    return ("DNS", own_name) in certificate.get("subjectAltName", ())


async def authenticate_request(request: web.Request, observed: NodeParts) -> Caller:
    """Authenticate a request. Raises Unauthenticated if it has credentials and none is valid, and NotReady while the
    node starts."""
    node_core = observed.node_core
    if node_core is None:
        raise NotReady("this node is still starting, and cannot authenticate users yet")
    address = request.remote or ""
    client_address.set(address)
    if observed.config.cluster.permissions is None:
        return caller_from_certificate(request)
    authenticator = node_core.dispatcher.authenticator
    session = request.cookies.get(session_cookie_name(request, authenticator.cluster_id))
    # Prefer the session, because a browser keeps sending a password that it was once asked for, even an old one.
    shown = [f"Bearer {session}" if session else "", request.headers.get("Authorization", "")]
    problem: Unauthenticated | None = None
    for authorization in filter(None, shown):
        try:
            return await authenticator.identify(authorization, address, is_encrypted=accepts_passwords(request))
        except Unauthenticated as error:
            problem = error
    if problem is not None:
        raise problem
    return caller_from_certificate(request)
