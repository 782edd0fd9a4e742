"""Runs a real toxiproxy-server with one proxy for every directed link.

Peers dial a node through ``peer_overrides``, and clients through its advertised address. Each pair of nodes therefore
has two links, which can be cut separately. A gRPC call from node 1 to node 2 goes *upstream* through the proxy ``1-2``,
and its response comes back *downstream* through the same proxy.

Toxiproxy's HTTP client blocks and has no timeouts, so every call runs in a thread. It keeps the server's address in a
class attribute, so a process can talk to only one server at a time.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import subprocess
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from raftmq.testing.chaos.port_relay import PortRelay
from raftmq.testing.cluster_launcher import HOST, free_ports

if TYPE_CHECKING:
    from toxiproxy import Proxy, Toxiproxy

BINARY_VARIABLE = "TOXIPROXY_BIN"
SWITCHED_OFF = "none"
"""The value of the variable that runs experiments without Toxiproxy."""
TOOLS = Path(".tools/bin/toxiproxy-server")
START_SECONDS = 10.0
REMOVE_ATTEMPTS = 4
HOLD = "hold"
"""A pseudo toxic that buffers data and delivers it in order when it is removed. Toxiproxy has no such type."""
DAY_MS = 86_400_000

Stream = Literal["upstream", "downstream"]


class Toxic(NamedTuple):
    """One Toxiproxy fault on one direction of one proxy."""

    proxy: str
    type: str
    stream: Stream
    attributes: Mapping[str, int]
    owner: int = 0
    """Distinguishes this toxic from those of the same type that other faults added."""

    @property
    def name(self) -> str:
        return f"{self.type}-{self.stream}-{self.owner}"


def find_toxiproxy_binary() -> Path | None:
    """Find the server binary through TOXIPROXY_BIN, then on PATH, then where ``make toxiproxy`` builds it."""
    named = os.environ.get(BINARY_VARIABLE)
    if named:
        return Path(named) if Path(named).is_file() and os.access(named, os.X_OK) else None
    executable = shutil.which("toxiproxy-server")
    if executable:
        return Path(executable)
    return TOOLS.resolve() if os.access(TOOLS, os.X_OK) else None


def why_misconfigured() -> str:
    """Return what is wrong with TOXIPROXY_BIN, or an empty string. A run must not fall back because of a typo."""
    named = os.environ.get(BINARY_VARIABLE, "")
    if named in ("", SWITCHED_OFF) or find_toxiproxy_binary() is not None:
        return ""
    return (
        f"{BINARY_VARIABLE} is '{named}', which is not an executable file; set it to the path of toxiproxy-server, or "
        f"to '{SWITCHED_OFF}' to run without Toxiproxy"
    )


def why_missing() -> str | None:
    """Return why this machine cannot use Toxiproxy, or None if it can."""
    try:
        import toxiproxy  # noqa: F401
    except ImportError:
        return "the Python package toxiproxy-python is not installed (pip install toxiproxy-python)"
    if find_toxiproxy_binary() is None:
        return why_misconfigured() or (
            f"toxiproxy-server was not found: add it to PATH, or set {BINARY_VARIABLE} to its path. Download it from "
            "https://github.com/Shopify/toxiproxy, or build it with 'make toxiproxy' in raftmq's source tree"
        )
    return None


class Proxies:
    """A toxiproxy-server process and its proxies. `start` creates it, and `stop` ends the process."""

    def __init__(self, process: subprocess.Popen[bytes], listen: Mapping[str, int], port: int) -> None:
        self._process = process
        self._port = port
        self.listen = dict(listen)
        """The loopback port of each proxy, by name."""
        self._proxies: dict[str, Proxy] = {}
        self._relays: dict[str, PortRelay] = {}
        self._hold_toxic_spec: tuple[str, dict[str, int]] = ("", {})
        self.version = ""

    @classmethod
    async def start(cls, routes: Mapping[str, tuple[int, int]], log: Path, keep_ports: Sequence[str] = ()) -> Proxies:
        """Start the server with `routes`, which maps each proxy's name to its listen port and upstream port.

        Behind the proxies in `keep_ports`, a node sees its clients' own source ports. Raises OSError if the server does
        not start.
        """
        binary = find_toxiproxy_binary()
        assert binary is not None, "ask why_missing() first"
        # The HTTP client obeys the proxy variables of the environment, which must not apply to loopback.
        os.environ["NO_PROXY"] = os.environ["no_proxy"] = ",".join(
            filter(None, [os.environ.get("NO_PROXY", os.environ.get("no_proxy", "")), HOST])
        )
        (port,) = free_ports(1)
        with log.open("ab") as output:
            process = subprocess.Popen(  # noqa: ASYNC220, S603  done in a millisecond; the program is the user's choice
                [str(binary), "-host", HOST, "-port", str(port)],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                # One thread is enough for the proxies, and Go's idle threads would spin on CPUs that the nodes need.
                env={"GOMAXPROCS": "1", **os.environ},
                start_new_session=True,
            )
        proxies = cls(process, {name: listen for name, (listen, _) in routes.items()}, port)
        try:
            api = proxies._select_server()
            await _wait_until_listening(process, port, log)
            proxies.version = parse_toxiproxy_version(await asyncio.to_thread(api.version) or b"")
            inner = dict(routes)
            spare = free_ports(2 * len(keep_ports))
            for name in keep_ports:
                relay = proxies._relays[name] = PortRelay(routes[name][0], spare.pop(), spare.pop(), routes[name][1])
                await relay.open()
                inner[name] = relay.proxy_port, relay.exit_port
            for name, (listen, target) in inner.items():
                proxies._proxies[name] = await asyncio.to_thread(
                    api.create, upstream=f"{HOST}:{target}", name=name, listen=f"{HOST}:{listen}", enabled=True
                )
            proxies._hold_toxic_spec = await asyncio.to_thread(_buffering_toxic, next(iter(proxies._proxies.values())))
        except BaseException:
            await proxies.stop()
            raise
        return proxies

    async def add(self, toxics: Sequence[Toxic]) -> None:
        """Add all toxics within milliseconds of each other. None of them may exist already."""
        await self._apply_to_each(toxics, self._add_toxic)

    async def remove(self, toxics: Sequence[Toxic]) -> None:
        """Remove toxics and deliver the data that they held. Toxics that no longer exist are skipped.

        The server waits 5 s for each connection that died while its data was held.
        """
        await self._apply_to_each(toxics, self._remove_toxic)

    async def active_toxics(self, proxy: str) -> dict[str, Any]:
        """Return the toxics of a proxy, as toxiproxy-server reports them."""
        self._select_server()
        toxics = await asyncio.to_thread(self._proxies[proxy].toxics)
        return {name: dict(toxic.attributes) for name, toxic in toxics.items()}

    async def enable(self, names: Sequence[str], enabled: bool) -> None:
        """Enable or disable proxies. A disabled proxy closes its connections and refuses new ones."""
        self._select_server()
        for name in names:
            proxy = self._proxies[name]
            await asyncio.to_thread(proxy.enable if enabled else proxy.disable)
            if (relay := self._relays.get(name)) is not None:
                if enabled:
                    await relay.open()
                else:
                    relay.close()

    def _select_server(self) -> Toxiproxy:
        """Point Toxiproxy's client at this server, because another cluster of this process may have used it since."""
        from toxiproxy import Toxiproxy

        api = Toxiproxy()
        api.update_api_consumer(HOST, self._port)
        return api

    async def _apply_to_each(self, toxics: Sequence[Toxic], change: Callable[[Toxic], None]) -> None:
        """Apply `change` to the toxics, concurrently across proxies and sequentially within each proxy."""
        self._select_server()
        by_proxy: dict[str, list[Toxic]] = {}
        for toxic in toxics:
            by_proxy.setdefault(toxic.proxy, []).append(toxic)

        def change_all(of_proxy: Sequence[Toxic]) -> None:
            for toxic in of_proxy:
                change(toxic)

        await asyncio.gather(*(asyncio.to_thread(change_all, of_proxy) for of_proxy in by_proxy.values()))

    def _add_toxic(self, toxic: Toxic) -> None:
        kind, attributes = self._hold_toxic_spec if toxic.type == HOLD else (toxic.type, dict(toxic.attributes))
        self._proxies[toxic.proxy].add_toxic(type=kind, stream=toxic.stream, name=toxic.name, attributes=attributes)

    def _remove_toxic(self, toxic: Toxic) -> None:
        """Remove a toxic, in up to `REMOVE_ATTEMPTS` attempts.

        toxiproxy-server times out a request after 25 s but keeps working on it, so a later attempt can succeed.
        """
        from toxiproxy.exceptions import NotFound

        for _ in range(REMOVE_ATTEMPTS):
            try:
                if self._proxies[toxic.proxy].destroy_toxic(toxic.name):
                    return
            except NotFound:
                return
        raise OSError(f"toxiproxy-server failed to remove the toxic {toxic.name} from the proxy {toxic.proxy}")

    async def stop(self) -> None:
        for relay in self._relays.values():
            relay.close()
        self._process.terminate()
        try:
            await asyncio.to_thread(self._process.wait, 5)
        except subprocess.TimeoutExpired:
            self._process.kill()
            await asyncio.to_thread(self._process.wait)


def _buffering_toxic(unused: Proxy) -> tuple[str, dict[str, int]]:
    """Return the type and attributes of the toxic that buffers data in this version of toxiproxy-server.

    The data must stay buffered until the toxic is removed. Toxiproxy has no toxic for this, and the substitute depends
    on its version. Up to 2.12 it is a `bandwidth` of 0, because a `latency` cannot be removed once one of its
    connections has died. From 2.13 on it is a `latency` of one day, which can be removed, because a `bandwidth` of 0
    now lets everything through.

    A server that was built from source does not report its version. This function therefore tries `packet_loss`, which
    exists only from 2.13 on, on the proxy `unused`, which must have no traffic yet.
    """
    from toxiproxy.exceptions import InvalidToxic

    try:
        unused.add_toxic(type="packet_loss", name="is-known")
    except InvalidToxic:
        return "bandwidth", {"rate": 0}
    unused.destroy_toxic("is-known")
    return "latency", {"latency": DAY_MS}


def parse_toxiproxy_version(answer: bytes) -> str:
    """Parse the version response, which is plain text in old servers and JSON in new ones."""
    text = answer.decode(errors="replace").strip()
    try:
        return str(json.loads(text)["version"])
    except ValueError, KeyError, TypeError:
        return text


async def _wait_until_listening(process: subprocess.Popen[bytes], port: int, log: Path) -> None:
    deadline = asyncio.get_running_loop().time() + START_SECONDS
    while True:
        try:
            _, writer = await asyncio.open_connection(HOST, port)
        except OSError:
            if process.poll() is not None or asyncio.get_running_loop().time() > deadline:
                raise OSError(f"toxiproxy-server did not start; its log is {log}") from None
            await asyncio.sleep(0.05)
        else:
            writer.close()
            return
