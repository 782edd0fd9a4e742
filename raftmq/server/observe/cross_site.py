"""Rejects the requests that a page of another site makes a browser send to the console or the management API."""

from __future__ import annotations

from urllib.parse import urlsplit

from aiohttp import web

from raftmq.errors import InvalidArgument, PermissionDenied
from raftmq.server.observe.host_names import HostNames

JSON = "application/json"


def reject_cross_site(request: web.Request, own_names: HostNames | None) -> None:
    """Raise PermissionDenied for a request that another site has made a browser send.

    A page of another site can send a request here, with the user's session or from the user's machine. It cannot
    use this content type, PUT or DELETE without a CORS preflight, which is never granted, and the browser names the
    page's site. In a cluster without authentication, a site could also point its own name at this machine (DNS
    rebinding), so the caller passes `own_names`, of which the host name must be one.

    Behind a proxy, the page has the proxy's name. Over HTTPS, a browser talks only to a server with a certificate
    for that name, so a same-origin HTTPS request cannot come from DNS rebinding.
    """
    if request.method == "POST" and request.content_type != JSON:
        raise InvalidArgument(f"must be {JSON}", field="Content-Type")
    origin = urlsplit(request.headers.get("Origin", ""))
    site = request.headers.get("Sec-Fetch-Site", "none")
    if site not in ("same-origin", "none"):
        raise PermissionDenied("cross-site requests are not allowed")
    if site == "same-origin" and origin.scheme == "https":
        return
    if origin.geturl() and origin.netloc != request.host:
        raise PermissionDenied(
            "cross-site requests are not allowed. If the console is behind a proxy, serve it over "
            "https, or forward the original Host header (nginx: proxy_set_header Host $http_host)"
        )
    if own_names is not None and not own_names.is_own(request.host):
        raise PermissionDenied(
            f"{request.host[:100]!r} is not a host name of this node: use its address, or https through a proxy"
        )
