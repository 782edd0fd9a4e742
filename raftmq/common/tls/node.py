"""A node's TLS for its listeners and outbound connections, with certificates that reload without a restart.

The files are reread every few seconds. If they are complete and consistent, they are used from the next connection on.
Otherwise the problem is logged and the previous certificate stays in use. Open connections stay open.
"""

from __future__ import annotations

import asyncio
import re
import ssl
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, cast

import grpc
import structlog
from grpc import aio

from raftmq.common.frozen import frozen
from raftmq.common.tls import NodeFiles, any_node_name, node_name
from raftmq.common.tls.diagnosis import needs_plain_text
from raftmq.common.tls.pem import CertificateError, Pems, blocks, is_exposed, read

LOOK_EVERY_S = 5.0
_LABEL_MAX = 63

Options = Sequence[tuple[str, int]]
Names = tuple[str, ...] | None
"""The lowercase names in the peer's certificate, or None for a plain-text connection."""
if TYPE_CHECKING:
    from raftmq.common.tls.certificates import Certificate

_Configuration = grpc.ServerCertificateConfiguration

_log = structlog.get_logger(__name__)


def _read(files: NodeFiles) -> Pems:
    return Pems(read(files.roots), read(files.certificate), read(files.key))


def _check(pems: Pems, files: NodeFiles) -> tuple[Certificate, _BetweenNodes]:
    """Validate `pems`, the contents of `files`, and return the node's certificate and TLS contexts.

    Raises CertificateError if a node could not use them.
    """
    from raftmq.common.tls.certificates import check_pair, parse_all  # slow to import, and not needed in plain text

    parse_all(pems.roots, files.roots)
    own = check_pair(pems, files.certificate, files.key)
    if not (own.can_serve and own.can_dial):
        raise CertificateError(
            f"the certificate in {files.certificate} must be valid for both servers and clients: it needs the "
            "extended key usages serverAuth and clientAuth"
        )
    return own, _between_nodes(pems, files)


def _authorities(pems: Pems) -> str:
    """Return the CA certificates for ``ssl``, without the comments between them, which may not be ASCII."""
    return b"".join(block for label, block in blocks(pems.roots) if label == "CERTIFICATE").decode("ascii", "ignore")


@frozen
class _BetweenNodes:
    """Contexts for the two ends of a connection between nodes. Each end asks for a certificate of an authority in
    ``roots``; its names are compared by ``caller_problem`` and ``answerer_problem``."""

    answering: ssl.SSLContext
    dialling: ssl.SSLContext


def _between_nodes(pems: Pems, files: NodeFiles) -> _BetweenNodes:
    """Build the contexts. Check `files` first, because ``ssl`` reads them directly. Raises CertificateError."""
    made = _BetweenNodes(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    made.answering.num_tickets = 0
    for context in (made.answering, made.dialling):
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.check_hostname = False
        context.verify_mode = ssl.CERT_REQUIRED
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # an authority in `roots` need not have signed itself
        context.set_alpn_protocols(["h2"])
        try:
            context.load_cert_chain(files.certificate, files.key)
            context.load_verify_locations(cadata=_authorities(pems))
        except OSError as error:  # a key that is too short, for example: gRPC's library takes it, and ``ssl`` does not
            reason = getattr(error, "reason", None) or error
            raise CertificateError(f"TLS cannot use the certificate in {files.certificate}: {reason}") from None
    return made


def read_files(files: NodeFiles) -> tuple[Pems, Certificate]:
    """Read a node's PEM files, and return them with its certificate. Raises CertificateError if they are unusable."""
    pems = _read(files)
    own, _ = _check(pems, files)
    return pems, own


class PlainText:
    """Replaces `NodeTls` in a cluster without certificates. Nothing is encrypted, and callers are trusted."""

    accepts_both = False

    async def toward(self, address: str) -> Security:
        return self

    def expires_s(self) -> int:
        return 0

    def authorities(self) -> bytes:
        return b""

    def listening(self, *, client_certificates: bool) -> None:
        return None

    def answering(self) -> ssl.SSLContext | None:
        return None

    def caller_problem(self, names: Names, node: int | None = None) -> str:
        return ""

    def nodes_of(self, names: Names) -> frozenset[int]:
        return frozenset()

    def dialling(self, node: int | None) -> dict[str, Any]:
        return {}

    def answerer_problem(self, names: Names, node: int | None) -> str:
        return ""

    def dial(self, address: str, node: int | None, options: Options) -> aio.Channel:
        return aio.insecure_channel(address, options=options)

    async def open_http(self, host: str, port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        return await asyncio.open_connection(host, port)


class NodeTls:
    """The certificates of a running node. It runs on one event loop; gRPC's threads only read what is in memory."""

    def __init__(
        self,
        files: NodeFiles,
        node: int,
        cluster: str,
        *,
        accepts_both: bool = False,
        knows_by_certificate: bool = True,
    ) -> None:
        """Load the node's certificates. Raises CertificateError.

        `accepts_both` allows plain text next to TLS, while the cluster migrates from one to the other.
        `knows_by_certificate` means that clients must present a certificate, because they have no other way to
        authenticate.
        """
        self.accepts_both = accepts_both
        self._knows_by_certificate = knows_by_certificate
        self._files = files
        self.name = node_name(node, cluster)
        self._cluster = cluster
        self._any_node = re.compile(re.escape(any_node_name(cluster)).replace("node", r"node(-\d+)?", 1))
        self._pems = _read(files)
        self.certificate, self._between_nodes = _check(self._pems, files)
        if self.name not in [name.lower() for name in self.certificate.names]:
            raise CertificateError(
                f"the certificate in {files.certificate} is not for node {node}: it must be issued for {self.name}, "
                f"but is issued for {', '.join(self.certificate.names) or 'no name'}"
            )
        self.version = 1
        """Grows with each certificate that is taken into use."""
        self._last_problem = ""
        if is_exposed(files.key):
            _log.warning("every user of this machine can read the key of this node", file=str(files.key))

    def expires_s(self) -> int:
        """Return when the current certificate expires, in seconds since the Unix epoch."""
        return int(self.certificate.not_after.timestamp())

    def authorities(self) -> bytes:
        """Return the trusted CA certificates as PEM."""
        return self._pems.roots

    # -- listening ---------------------------------------------------------------------------------------------------

    def listening(self, *, client_certificates: bool) -> grpc.ServerCredentials:
        """Return the credentials of a gRPC listener. `client_certificates` requires a certificate signed by `roots`."""
        given = self.version

        def newest() -> _Configuration | None:
            """Return the new TLS configuration, if any.

            A gRPC thread calls this for each new connection while others wait.
            """
            nonlocal given
            if given == self.version:
                return None
            given = self.version
            return self._configuration()

        fetcher = cast("Callable[[], _Configuration]", newest)  # the stubs do not know that None means: as before
        return grpc.dynamic_ssl_server_credentials(
            self._configuration(), fetcher, require_client_authentication=client_certificates
        )

    def context(self, *, allow_anonymous: bool = False) -> ssl.SSLContext:
        """Return a context with the current certificates for a listener that asyncio serves.

        `allow_anonymous` also admits clients without a certificate, for example for health checks. The listener must
        then check the caller's identity before it does anything else.
        """
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        is_asked = self._knows_by_certificate and not allow_anonymous
        context.verify_mode = ssl.CERT_REQUIRED if is_asked else ssl.CERT_OPTIONAL
        context.load_cert_chain(self._files.certificate, self._files.key)
        context.load_verify_locations(cadata=_authorities(self._pems))
        return context

    async def open_http(self, host: str, port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect to this node's HTTP port from another process on the same machine."""
        context = ssl.create_default_context(cadata=_authorities(self._pems))
        context.load_cert_chain(self._files.certificate, self._files.key)
        return await asyncio.open_connection(host, port, ssl=context, server_hostname=self.name)

    def answering(self) -> ssl.SSLContext | None:
        """Return the context for the next connection to the peer listener."""
        return self._between_nodes.answering

    def caller_problem(self, names: Names, node: int | None = None) -> str:
        """Return why a caller of the peer listener is not the `node` it claims, or no node at all. "" means that it
        is.
        """
        if (names is None and self.accepts_both) or self._is_node(names, node):
            return ""
        says = "this port is for nodes" if node is None else f"it claims to be node {node}"
        return f"{says}, but its certificate is issued for {_listed(names)}"

    def _is_node(self, names: Names, node: int | None) -> bool:
        if node is None:
            return any(map(self._any_node.fullmatch, names or ()))
        return node_name(node, self._cluster) in (names or ())

    def nodes_of(self, names: Names) -> frozenset[int]:
        """Return the node ids that a certificate names, normally one. A plain-text connection has none."""
        found = map(self._any_node.fullmatch, names or ())
        return frozenset(-int(name[1]) for name in found if name is not None and name[1])

    # -- dialling ----------------------------------------------------------------------------------------------------

    async def toward(self, address: str) -> Security:
        """Return the security for dialling ``host:port``: these certificates or, while the cluster moves to TLS, plain
        text if that node accepts nothing else.
        """
        return PLAIN_TEXT if self.accepts_both and await needs_plain_text(address) else self

    def dialling(self, node: int | None) -> dict[str, Any]:
        """Return asyncio's TLS arguments for connecting to the peer port of `node`, or of any node if it is None."""
        name = self._name_of(node)  # proxies may choose by it; ``ssl`` sends no part that is longer than DNS allows
        is_for_dns = all(0 < len(part) <= _LABEL_MAX for part in name.split("."))
        return {"ssl": self._between_nodes.dialling, "server_hostname": name if is_for_dns else ""}

    def answerer_problem(self, names: Names, node: int | None) -> str:
        """Return why the server of an outbound connection is not `node`, or no node at all. "" means that it is."""
        if self._is_node(names, node):
            return ""
        return f"expected {self._name_of(node)}, but the certificate at that address is issued for {_listed(names)}"

    def _name_of(self, node: int | None) -> str:
        return any_node_name(self._cluster) if node is None else node_name(node, self._cluster)

    def dial(self, address: str, node: int | None, options: Options) -> aio.Channel:
        """Open a channel to a client port that must present the certificate of `node`, or of any node if it is None."""
        expected, pems = self._name_of(node), self._pems
        credentials = grpc.ssl_channel_credentials(pems.roots, pems.key, pems.certificate)
        return aio.secure_channel(address, credentials, [*options, ("grpc.ssl_target_name_override", expected)])

    # -- new files ---------------------------------------------------------------------------------------------------

    async def watch(self, changed: Callable[[], Awaitable[None]]) -> None:
        """Reload the certificate files whenever they change, until cancelled."""
        while True:
            await asyncio.sleep(LOOK_EVERY_S)
            if await asyncio.to_thread(self.refresh):  # reading takes as long as the disk takes
                try:
                    await changed()
                except OSError as error:  # the files changed again, and the next poll will pick them up
                    self._report(error)

    def refresh(self) -> bool:
        """Reread the files, and return whether new certificates are in use. Any thread may call this, one at a time."""
        try:
            pems = _read(self._files)
            if pems == self._pems:
                return False
            certificate, self._between_nodes = _check(pems, self._files)
        except CertificateError as error:
            self._report(error)
            return False
        self._pems, self.certificate, self._last_problem = pems, certificate, ""
        self.version += 1  # last, so that a thread that sees it finds the new files in memory
        _log.info("new certificates in use", until=certificate.not_after.isoformat(timespec="seconds"))
        return True

    def _report(self, error: Exception) -> None:
        if str(error) != self._last_problem:  # half-written files are whole the next time
            self._last_problem = str(error)
            _log.warning("new certificates cannot be used", reason=str(error))

    def _configuration(self) -> _Configuration:
        pems = self._pems  # once: another thread may replace them, and a key fits its own certificate alone
        return grpc.ssl_server_certificate_configuration([(pems.key, pems.certificate)], pems.roots)


def _listed(names: Names) -> str:
    return ", ".join(names or ()) or "no name"


Security = NodeTls | PlainText
PLAIN_TEXT = PlainText()
