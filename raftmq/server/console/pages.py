"""The console's routes: the page, its files, logins and the API."""

from __future__ import annotations

from importlib import resources

from aiohttp import web

from raftmq.server.console.gateway import Gateway
from raftmq.server.console.logins import Logins
from raftmq.server.observe.node_components import NodeParts
from raftmq.version import __version__

TYPES = {"js": "text/javascript", "css": "text/css", "html": "text/html", "svg": "image/svg+xml"}
HEADERS = {
    # Scripts and styles come from this node, and nothing else does: user data that looks like HTML stays text.
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Opener-Policy": "same-origin",
}


class Console:
    """Serves the web console of one node. Its static files are read from disk only once."""

    def __init__(self, observed: NodeParts) -> None:
        self._gateway = Gateway(observed)
        self._logins = Logins(observed, self._gateway)
        self._static_files = _load_static_files()

    def add_routes(self, routes: web.UrlDispatcher) -> None:
        routes.add_get("/", self._serve_index)
        routes.add_get("/static/{name:.+}", self._serve_static_file)
        checked = self._gateway.with_request_checks
        routes.add_get("/api/session", checked(self._logins.describe_user))
        routes.add_post(
            "/api/session", checked(self._logins.describe_user)
        )  # POST, so that browsers send the page's origin
        routes.add_post("/api/login", checked(self._logins.login))
        routes.add_post("/api/openid/start", checked(self._logins.start_openid))
        routes.add_post("/api/openid/finish", checked(self._logins.finish_openid))
        routes.add_post("/api/logout", checked(self._logins.logout))
        routes.add_post("/api/{service}/{method}", checked(self._gateway.respond))

    async def _serve_index(self, request: web.Request) -> web.Response:
        return self._file_response(request, "index.html")

    async def _serve_static_file(self, request: web.Request) -> web.Response:
        return self._file_response(request, request.match_info["name"])

    def _file_response(self, request: web.Request, name: str) -> web.Response:
        body = self._static_files.get(name)
        if body is None:
            raise web.HTTPNotFound
        # The browser revalidates each time, and downloads the file again only after an upgrade.
        etag = f'"{__version__}-{len(body)}-{hash(body) & 0xFFFFFFFF:x}"'
        headers = {**HEADERS, "ETag": etag, "Cache-Control": "no-cache"}
        if request.headers.get("If-None-Match") == etag:
            return web.Response(status=304, headers=headers)
        return web.Response(body=body, content_type=TYPES[name.rpartition(".")[2]], charset="utf-8", headers=headers)


def _load_static_files() -> dict[str, bytes]:
    """Return the console's static files, by their path below ``static``."""
    files: dict[str, bytes] = {}
    folders = [("", resources.files("raftmq.server.console") / "static")]
    while folders:
        prefix, folder = folders.pop()
        for entry in folder.iterdir():
            if entry.is_dir():
                folders.append((f"{prefix}{entry.name}/", entry))
            elif entry.name.rpartition(".")[2] in TYPES:
                files[prefix + entry.name] = entry.read_bytes()
    return files
