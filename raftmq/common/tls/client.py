"""A client's TLS credentials: the authorities that it trusts, and its own certificate."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

import grpc
import grpc.aio

from raftmq.common.tls import Tls
from raftmq.common.tls.pem import CertificateError, Pems, certificates_in, chain_of, keys_in, read

try:
    from raftmq.common.tls.certificates import check_pair, parse_all
except ImportError:  # only raftmq-client is installed
    from raftmq.common.tls.basic_checks import check_pair, parse_all  # type: ignore[assignment]

Options = Sequence[tuple[str, int]]


def read_tls(tls: Tls) -> Pems:
    """Read and check a client's TLS files. Raises CertificateError, whose text names the file."""
    roots = b"" if tls.ca is None else read(Path(tls.ca))
    if tls.ca is not None:
        parse_all(roots, Path(tls.ca))
    if tls.certificate is None:
        if tls.key is not None:
            raise CertificateError("a client key was given without its certificate")
        return Pems(roots)
    certificate_file = Path(tls.certificate)
    key_file = certificate_file if tls.key is None else Path(tls.key)
    pems = Pems(roots, read(certificate_file), read(key_file))
    check_pair(pems, certificate_file, key_file)
    return pems


def read_bundle(file: Path) -> Pems:
    """Read a bundle as ``raftmq certs client`` writes it: a key, its certificate, and the CA certificates.

    Intermediate CAs among them are sent to the node. In a file without a key, all certificates are CAs.
    Raises CertificateError.
    """
    data = read(file)
    keys = keys_in(data)
    certificates = certificates_in(data)
    if not certificates:
        raise CertificateError(f"{file} holds no certificate in PEM form ('-----BEGIN CERTIFICATE-----')")
    if not keys:
        return Pems(b"".join(certificates))
    pems = Pems(b"".join(certificates[1:]), chain_of(certificates[0], certificates[1:]), keys[0])
    check_pair(pems, file, file)
    return pems


def open_channel(address: str, tls: str | os.PathLike[str] | Tls | None, options: Options) -> grpc.aio.Channel:
    """Open a channel for the generated gRPC stubs. `tls` is the path of a PEM bundle, separate TLS files, or None for
    plain text. Raises CertificateError.
    """
    if tls is None:
        return grpc.aio.insecure_channel(address, options=options)
    return Credentials(tls).dial(address, options)


class Credentials:
    """A client's certificate and trusted authorities, from files that may be replaced while it runs."""

    def __init__(self, tls: str | os.PathLike[str] | Tls) -> None:
        """Load `tls`, which names separate files or one bundle. Raises CertificateError."""
        self._tls = tls
        self.pems = self._read()

    def _read(self) -> Pems:
        return read_tls(self._tls) if isinstance(self._tls, Tls) else read_bundle(Path(self._tls))

    def refresh(self) -> bool:
        """Reread the files and return whether they changed. Unusable files leave the credentials as they were."""
        try:
            pems = self._read()
        except CertificateError:
            return False
        is_new = pems != self.pems
        self.pems = pems
        return is_new

    def dial(self, address: str, options: Options) -> grpc.aio.Channel:
        pems = self.pems
        credentials = grpc.ssl_channel_credentials(pems.roots or None, pems.key or None, pems.certificate or None)
        return grpc.aio.secure_channel(address, credentials, options)
