"""A node's TLS for its listeners and outbound connections, with certificates that reload without a restart."""

from __future__ import annotations

import asyncio
import re
import ssl
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import grpc
from grpc import aio

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.process_layout import process_ids
from raftmq.common.tls import NodeTlsFiles, node_dns_name, shared_node_dns_name
from raftmq.common.tls.certificate_watch import CertificateWatch
from raftmq.common.tls.diagnosis import needs_plain_text
from raftmq.common.tls.pem import CertificateError, Pems
from raftmq.common.tls.server import ServerTls, ca_certificates_text, read_pems

_LABEL_MAX = 63

Options = Sequence[tuple[str, int]]
Names = tuple[str, ...] | None
"""The lowercase names in the peer's certificate, or None for a plain-text connection."""
if TYPE_CHECKING:
    from raftmq.common.tls.certificates import Certificate


def _validate_node_pems(pems: Pems, files: NodeTlsFiles) -> tuple[Certificate, _PeerTlsContexts]:
    """Validate `pems`, the contents of `files`, and return the node's certificate and TLS contexts.

    Raises CertificateError if a node could not use them.
    """
    from raftmq.common.tls.certificates import check_pair, parse_all  # slow to import, and not needed in plain text

    parse_all(pems.roots, files.roots)
    certificate = check_pair(pems, files.certificate, files.key)
    if not (certificate.can_serve and certificate.can_dial):
        raise CertificateError(
            f"the certificate in {files.certificate} must be valid for both servers and clients: it needs the "
            "extended key usages serverAuth and clientAuth"
        )
    return certificate, _build_peer_contexts(pems, files)


@frozen
class _PeerTlsContexts:
    """The server and client TLS contexts for mutually authenticated connections between nodes.

    Each end requires a certificate from an authority in ``roots``. ``caller_identity_problem`` and
    ``server_identity_problem`` check the names in it.
    """

    answering: ssl.SSLContext
    dialling: ssl.SSLContext


def _build_peer_contexts(pems: Pems, files: NodeTlsFiles) -> _PeerTlsContexts:
    """Build the contexts. Check `files` first, because ``ssl`` reads them directly. Raises CertificateError."""
    made = _PeerTlsContexts(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    made.answering.num_tickets = 0
    for context in (made.answering, made.dialling):
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.check_hostname = False
        context.verify_mode = ssl.CERT_REQUIRED
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # an authority in `roots` need not be self-signed
        context.set_alpn_protocols(["h2"])
        try:
            context.load_cert_chain(files.certificate, files.key)
            context.load_verify_locations(cadata=ca_certificates_text(pems))
        except OSError as error:  # for example a short key, which gRPC accepts and ``ssl`` does not
            reason = getattr(error, "reason", None) or error
            raise CertificateError(f"TLS cannot use the certificate in {files.certificate}: {reason}") from None
    return made


def read_files(files: NodeTlsFiles) -> tuple[Pems, Certificate]:
    """Read a node's PEM files, and return them with its certificate. Raises CertificateError if they are unusable."""
    pems = read_pems(files)
    certificate, _ = _validate_node_pems(pems, files)
    return pems, certificate


class PlainText:
    """Replaces `NodeTls` in a cluster without certificates. Nothing is encrypted, and callers are trusted."""

    accepts_both = False
    certificate_watch = CertificateWatch()  # it stays empty

    async def security_for(self, address: str) -> Security:
        return self

    def expires_s(self) -> int:
        return 0

    def authorities(self) -> bytes:
        return b""

    def grpc_server_credentials(self, *, client_certificates: bool) -> None:
        return None

    def inbound_context(self) -> ssl.SSLContext | None:
        return None

    def caller_identity_problem(self, names: Names, node: int | None = None) -> str:
        return ""

    def certified_node_ids(self, names: Names) -> frozenset[int]:
        return frozenset()

    def dial_arguments(self, node: int | None) -> dict[str, Any]:
        return {}

    def server_identity_problem(self, names: Names, node: int | None) -> str:
        return ""

    def dial(self, address: str, node: int | None, options: Options) -> aio.Channel:
        return aio.insecure_channel(address, options=options)

    async def open_http(self, host: str, port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        return await asyncio.open_connection(host, port)


class NodeTls(ServerTls):
    """The certificates of a running node, for its own ports and for its connections to other nodes."""

    def __init__(
        self,
        files: NodeTlsFiles,
        node: int,
        cluster: str,
        *,
        accepts_both: bool = False,
        knows_by_certificate: bool = True,
        is_host: Callable[[int], bool] = lambda node: True,
    ) -> None:
        """Load the node's certificates. Raises CertificateError.

        A host's certificate also identifies its additional processes. `is_host` returns whether an id is known to
        belong to a host of its own, which no other host's certificate can then claim.
        """
        self.name = node_dns_name(node, cluster)
        self._node = node
        super().__init__(files, accepts_both=accepts_both, knows_by_certificate=knows_by_certificate)
        self._cluster = cluster
        self._is_host = is_host
        self._shared_dns_name_pattern = re.compile(
            re.escape(shared_node_dns_name(cluster)).replace("node", r"node(-\d+)?", 1)
        )

    def _load(self, pems: Pems) -> Certificate:
        certificate, between_nodes = _validate_node_pems(pems, self._files)
        if self.name not in [name.lower() for name in certificate.names]:
            raise CertificateError(
                f"the certificate in {self._files.certificate} is not for node {self._node}: it must be issued for "
                f"{self.name}, but is issued for {', '.join(certificate.names) or 'no name'}"
            )
        self._between_nodes = between_nodes
        return certificate

    # -- listening ---------------------------------------------------------------------------------------------------

    async def open_http(self, host: str, port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect to this node's HTTP port from another process on the same machine."""
        context = ssl.create_default_context(cadata=ca_certificates_text(self._pems))
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        context.load_cert_chain(self._files.certificate, self._files.key)
        return await asyncio.open_connection(host, port, ssl=context, server_hostname=self.name)

    def inbound_context(self) -> ssl.SSLContext | None:
        """Return the TLS context for the next inbound connection to the peer listener."""
        return self._between_nodes.answering

    def caller_identity_problem(self, names: Names, node: int | None = None) -> str:
        """Return an error text if an inbound peer's certificate is not for `node` (for any node, if that is None), or
        else "".
        """
        if (names is None and self.accepts_both) or self._is_certificate_for_node(names, node):
            return ""
        says = "this port is for nodes" if node is None else f"it claims to be node {node}"
        return f"{says}, but its certificate is issued for {_format_names(names)}"

    def _is_certificate_for_node(self, names: Names, node: int | None) -> bool:
        if node is None:
            return any(map(self._shared_dns_name_pattern.fullmatch, names or ()))
        if node_dns_name(node, self._cluster) in (names or ()):
            return True
        return any(node in process_ids(host) for host in self.certified_node_ids(names)) and not self._is_host(node)

    def certified_node_ids(self, names: Names) -> frozenset[int]:
        """Return the node ids that a certificate names, normally one. A plain-text connection has none."""
        matches = map(self._shared_dns_name_pattern.fullmatch, names or ())
        return frozenset(-int(name[1]) for name in matches if name is not None and name[1])

    # -- dialling ----------------------------------------------------------------------------------------------------

    async def security_for(self, address: str) -> Security:
        """Return the TLS settings for connecting to ``host:port``. While the cluster migrates to TLS, this is plain
        text for a node that accepts nothing else.
        """
        return PLAIN_TEXT if self.accepts_both and await needs_plain_text(address) else self

    def dial_arguments(self, node: int | None) -> dict[str, Any]:
        """Return asyncio's TLS arguments for connecting to the peer port of `node`, or of any node if it is None."""
        name = self._expected_dns_name(node)  # for SNI proxies; ``ssl`` rejects labels longer than DNS allows
        is_for_dns = all(0 < len(part) <= _LABEL_MAX for part in name.split("."))
        return {"ssl": self._between_nodes.dialling, "server_hostname": name if is_for_dns else ""}

    def server_identity_problem(self, names: Names, node: int | None) -> str:
        """Return an error text if the certificate of a dialled server is not for `node` (for any node, if that is
        None), or else "".
        """
        if self._is_certificate_for_node(names, node):
            return ""
        return (
            f"expected {self._expected_dns_name(node)}, but the certificate at that address is issued for "
            f"{_format_names(names)}"
        )

    def _expected_dns_name(self, node: int | None) -> str:
        return shared_node_dns_name(self._cluster) if node is None else node_dns_name(node, self._cluster)

    def dial(self, address: str, node: int | None, options: Options) -> aio.Channel:
        """Open a channel to a client port that must present the certificate of `node`, or of any node if it is None."""
        expected = self._expected_dns_name(node)
        pems = self._pems
        credentials = grpc.ssl_channel_credentials(pems.roots, pems.key, pems.certificate)
        return aio.secure_channel(address, credentials, [*options, ("grpc.ssl_target_name_override", expected)])


def _format_names(names: Names) -> str:
    return ", ".join(names or ()) or "no name"


Security = NodeTls | PlainText
ListenerSecurity = ServerTls | PlainText
PLAIN_TEXT = PlainText()
