"""Who asks at the http port: a session of the console, a password, a token or a certificate, as at the client port."""

from __future__ import annotations

from aiohttp import web

from raftmq.common.auth.audit import client_address
from raftmq.common.auth.callers import Caller, by_certificate
from raftmq.common.tls import node_name
from raftmq.errors import NotReady, Unauthenticated
from raftmq.server.observe.observed import NodeParts


def session_cookie(request: web.Request, cluster_id: str) -> str:
    """The name of the cookie. Cookies belong to a host, whatever the port: so each cluster there has its own. Browsers
    take one that is called ``__Host-`` from this very host alone, and over TLS."""
    return f"{'__Host-' if request.secure else ''}raftmq-{cluster_id}"


def by_connection(request: web.Request) -> Caller:
    """Who is there by the client's certificate."""
    return by_certificate(None if request.transport is None else request.transport.get_extra_info("peercert"))


def shows_own_certificate(request: web.Request, observed: NodeParts) -> bool:
    """Whether this node's own certificate is shown, as 'raftmq up' does when it asks how the node is."""
    certificate = (request.transport and request.transport.get_extra_info("peercert")) or {}
    own = node_name(observed.config.node_id, observed.config.cluster.cluster)
    return ("DNS", own) in certificate.get("subjectAltName", ())


async def caller_of(request: web.Request, observed: NodeParts) -> Caller:
    """Raises Unauthenticated where nothing counts of what is shown, and NotReady while the node starts."""
    node_core = observed.node_core
    if node_core is None:
        raise NotReady("this node is still starting, and knows no users yet")
    address = request.remote or ""
    client_address.set(address)
    if observed.config.cluster.permissions is None:
        return by_connection(request)
    authenticator = node_core.dispatcher.authenticator
    session = request.cookies.get(session_cookie(request, authenticator.cluster_id))
    # The session comes first: a browser goes on sending a password that it was once asked for, also an old one.
    shown = [f"Bearer {session}" if session else "", request.headers.get("Authorization", "")]
    problem: Unauthenticated | None = None
    for authorization in filter(None, shown):
        try:
            return await authenticator.identify(authorization, address, is_encrypted=request.secure)
        except Unauthenticated as error:
            problem = error
    if problem is not None:
        raise problem
    return by_connection(request)
