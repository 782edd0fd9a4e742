"""The TLS of a listener, with certificates that reload without a restart.

The files are reread every few seconds. If they are complete and consistent, they are used from the next connection on.
Otherwise the problem is logged and the previous certificate stays in use. Open connections stay open.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TYPE_CHECKING, cast

import grpc
import structlog

from raftmq.common.tls import NodeTlsFiles
from raftmq.common.tls.certificate_watch import CertificateWatch
from raftmq.common.tls.pem import CertificateError, Pems, certificates_in, is_world_readable, read

if TYPE_CHECKING:
    from raftmq.common.tls.certificates import Certificate

LOOK_EVERY_S = 5.0
_Configuration = grpc.ServerCertificateConfiguration

_log = structlog.get_logger(__name__)


def read_pems(files: NodeTlsFiles) -> Pems:
    return Pems(read(files.roots), read(files.certificate), read(files.key))


def ca_certificates_text(pems: Pems) -> str:
    """Return the CA certificates for ``ssl``, without the comments between them, which may not be ASCII."""
    return b"".join(certificates_in(pems.roots)).decode("ascii", "ignore")


class ServerTls:
    """A server certificate and the authorities that are trusted for clients.

    It runs on one event loop; gRPC's threads only read what is in memory.
    """

    def __init__(
        self,
        files: NodeTlsFiles,
        *,
        accepts_both: bool,
        knows_by_certificate: bool,
        certificate_watch: CertificateWatch | None = None,
    ) -> None:
        """Load the certificates. Raises CertificateError.

        `accepts_both` allows plain text next to TLS, while the cluster migrates from one to the other.
        `knows_by_certificate` means that clients must present a certificate. A node's listeners share one
        `certificate_watch`.
        """
        self.certificate_watch = certificate_watch or CertificateWatch()
        self.certificate_watch.file_problems[self] = ""
        self.accepts_both = accepts_both
        self._identifies_by_certificate = knows_by_certificate
        self._files = files
        self._pems = read_pems(files)
        self.certificate = self._load(self._pems)
        self._contexts = self._new_contexts(self._pems)
        self.version = 1
        """A counter that increases whenever a new certificate is loaded."""
        self._reload_requested = asyncio.Event()
        if is_world_readable(files.key):
            _log.warning("every user of this machine can read the key of this node", file=str(files.key))

    def _load(self, pems: Pems) -> Certificate:
        """Check new files and return their certificate. Raises CertificateError."""
        from raftmq.common.tls.certificates import check_pair, parse_all  # slow to import, and not needed in plain text

        files = self._files
        parse_all(pems.roots, files.roots)
        certificate = check_pair(pems, files.certificate, files.key)
        if not certificate.can_serve:
            raise CertificateError(f"the certificate in {files.certificate} needs the extended key usage serverAuth")
        try:
            ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(files.certificate, files.key)
        except OSError as error:
            raise CertificateError(f"TLS cannot use the certificate in {files.certificate}: {error}") from None
        return certificate

    def expires_s(self) -> int:
        """Return when the current certificate expires, in seconds since the Unix epoch."""
        return int(self.certificate.not_after.timestamp())

    def authorities(self) -> bytes:
        """Return the trusted CA certificates as PEM."""
        return self._pems.roots

    # -- listening ---------------------------------------------------------------------------------------------------

    def grpc_server_credentials(self, *, client_certificates: bool) -> grpc.ServerCredentials:
        """Return the credentials of a gRPC listener. With `client_certificates`, clients must present a certificate
        from a trusted CA.
        """
        given = self.version

        def newest() -> _Configuration | None:
            """Return the TLS configuration if the certificates were reloaded since the last call, and None otherwise.

            A gRPC thread calls this for each new connection while others wait.
            """
            nonlocal given
            if given == self.version:
                return None
            given = self.version
            return self._grpc_certificate_config()

        fetcher = cast("Callable[[], _Configuration]", newest)  # the stubs do not allow None, which means unchanged
        return grpc.dynamic_ssl_server_credentials(
            self._grpc_certificate_config(), fetcher, require_client_authentication=client_certificates
        )

    def context(self, *, allow_anonymous: bool = False) -> ssl.SSLContext:
        """Return a context with the current certificates for a listener that asyncio serves.

        `allow_anonymous` also admits clients without a certificate, for example for health checks. The listener must
        then check the caller's identity before it does anything else.
        """
        return self._contexts[allow_anonymous]

    def _new_contexts(self, pems: Pems) -> dict[bool, ssl.SSLContext]:
        """Build the results of `context` in advance. Raises CertificateError.

        ``ssl`` loads a key only from a file, which may be unusable by the time that a listener gets its first client.
        """
        contexts = {allow_anonymous: ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER) for allow_anonymous in (False, True)}
        for allow_anonymous, context in contexts.items():
            context.minimum_version = ssl.TLSVersion.TLSv1_2
            is_asked = self._identifies_by_certificate and not allow_anonymous
            context.verify_mode = ssl.CERT_REQUIRED if is_asked else ssl.CERT_OPTIONAL
            context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # as in gRPC, a trusted CA may be an intermediate one
            try:
                context.load_cert_chain(self._files.certificate, self._files.key)
                context.load_verify_locations(cadata=ca_certificates_text(pems))
            except OSError as error:
                raise CertificateError(
                    f"TLS cannot use the certificate in {self._files.certificate}: {error}"
                ) from None
        return contexts

    # -- new files ---------------------------------------------------------------------------------------------------

    async def watch(self, changed: Callable[[], Awaitable[None]]) -> None:
        """Reload the certificate files whenever they change, until cancelled."""
        while True:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._reload_requested.wait(), LOOK_EVERY_S)
            self._reload_requested.clear()
            if await asyncio.to_thread(self.refresh):  # reading takes as long as the disk takes
                try:
                    await changed()
                except OSError as error:
                    self._report_file_problem(error)

    def request_reload(self) -> None:
        """Make `watch` reread the files now."""
        self._reload_requested.set()

    def refresh(self) -> bool:
        """Reread the files, and return whether new certificates are in use. Any thread may call this, one at a time."""
        try:
            pems = read_pems(self._files)
            certificate = None if pems == self._pems else self._load(pems)
            contexts = self._contexts if certificate is None else self._new_contexts(pems)
        except CertificateError as error:
            self._report_file_problem(error)
            return False
        self.certificate_watch.file_problems[self] = ""
        if certificate is None:
            return False
        self._pems = pems
        self.certificate = certificate
        self._contexts = contexts
        self.version += 1  # last, so that a thread that sees it finds the new files in memory
        _log.info("new certificates in use", until=certificate.not_after.isoformat(timespec="seconds"))
        return True

    def _report_file_problem(self, error: Exception) -> None:
        problems = self.certificate_watch.file_problems
        if str(error) != problems[self]:  # half-written files will be complete at the next poll
            problems[self] = str(error)
            _log.warning("new certificates cannot be used", reason=str(error))

    def _grpc_certificate_config(self) -> _Configuration:
        pems = self._pems  # read once, since another thread may replace the key and certificate
        return grpc.ssl_server_certificate_configuration([(pems.key, pems.certificate)], pems.roots)
