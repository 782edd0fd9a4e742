"""Issues a cluster's certificates, and writes each file to the path that the configuration specifies.

ca.pem        authorities that are trusted: goes to all nodes and clients
ca.key        signs certificates: stays where it was made, and goes to no node
node-1.pem    certificate of node 1: goes to that node alone, with node-1.key
access.seed   derives the secrets of access keys: goes to all nodes, and nowhere else
admin.pem     a client's key, certificate and authorities in one file; commands use this file automatically
issued.txt    lists the clients' files that were written to other directories, so that they are renewed too
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from raftmq.common.auth.access_keys import new_seed
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.tls import NodeTlsFiles, node_dns_name, shared_node_dns_name
from raftmq.common.tls.certificate_authority import AUTHORITY_DAYS, CERTIFICATE_DAYS, Authority, CertificateUsage
from raftmq.common.tls.certificates import Certificate, is_signed_by, parse
from raftmq.common.tls.pem import Pems, certificates_in, keys_in, read
from raftmq.config.loader import load
from raftmq.config.models import ADMIN_FILE, ClusterConfig, Permissions, Tls


@frozen
class CertificateDirectory:
    """The files of a cluster's certificates, as its configuration names them."""

    config: ClusterConfig
    tls: Tls

    @classmethod
    def from_config_file(cls, config_file: Path) -> CertificateDirectory:
        """Read the configuration file. The cluster need not use TLS yet. Raises ConfigError."""
        config = load(config_file)
        where = {"base": config_file.resolve().parent}
        return cls(config, config.tls or Tls.model_validate({}, context=where))

    @property
    def key(self) -> Path:
        return self.tls.ca.with_suffix(".key")

    @property
    def index(self) -> Path:
        return self.tls.ca.with_name("issued.txt")

    def client(self, name: str) -> Path:
        return self.tls.ca.with_name(f"{name}.pem")

    def authority(self) -> Authority:
        """Load the cluster's certificate authority. Raises CertificateError."""
        return Authority.load(self.tls.ca, self.key)

    def external_client_files(self) -> list[Path]:
        """Return the clients' files that were written outside the directory. They may have been moved since."""
        return [Path(os.fsdecode(line)) for line in self.index.read_bytes().splitlines()] if self.index.exists() else []

    def issued_certificates(self, authority: Authority) -> list[IssuedCertificate]:
        """Find the certificates that `authority` or one of its still trusted predecessors has signed.

        A client that was locked out by dropping its CA is not among them. Raises CertificateError.
        """
        trusted = read(self.tls.ca)
        certificates = []
        of_nodes = [self.tls.files(node.id).certificate for node in self.config.nodes]
        for file in dict.fromkeys(
            [*of_nodes, *sorted(self.tls.ca.parent.glob("*.pem")), *self.external_client_files()]
        ):
            certificate = _certificate_in(file)
            if certificate and certificate.issuer == authority.name and is_signed_by(read(file), trusted):
                certificates.append(IssuedCertificate(file, certificate))
        return certificates

    def issue_missing(self, authority: Authority, days: int) -> list[Path]:
        """Write the certificates of the nodes and the administrator that do not exist yet, and return their files."""
        written = []
        for node in self.config.nodes:
            files = self.tls.files(node.id)
            if not files.certificate.exists():
                _refuse_existing(files.key, f"its certificate {files.certificate.name} is missing")
                written += self._issue_node(authority, node.id, days)
        if not self.tls.ca.with_name(ADMIN_FILE).exists():
            written.append(self.issue_client(authority, ADMIN_FILE.removesuffix(".pem"), days))
        return written

    def renew(self, authority: Authority, days: int) -> list[Path]:
        """Replace all certificates of `issued`, add the missing ones, and return the files that were written."""
        issued = self.issued_certificates(authority)
        written = []
        for node in self.config.nodes:
            present = _certificate_in(self.tls.files(node.id).certificate)
            if present is None or present.issuer == authority.name:
                written += self._issue_node(authority, node.id, days)
        for file, certificate in issued:
            if certificate.can_serve and file not in written:  # a node that another configuration file has added
                node_id = certificate.subject.removeprefix("node ")
                if node_id.isdecimal() and file == (files := self.tls.files(int(node_id))).certificate:
                    _write_node(
                        files, authority.issue(certificate.subject, certificate.names, CertificateUsage.NODE, days)
                    )
                    written += [file, files.key]
            elif _is_bundle(file, certificate):
                written.append(self.issue_client(authority, certificate.subject, days, file))
        admin = _certificate_in(file := self.tls.ca.with_name(ADMIN_FILE))
        if admin is not None and admin.issuer == authority.name and file not in written:  # its CA was dropped
            written.append(self.issue_client(authority, admin.subject, days, file))
        return written + self.issue_missing(authority, days)

    def _issue_node(self, authority: Authority, node_id: int, days: int) -> list[Path]:
        node = self.config.node(node_id)
        cluster = self.config.cluster
        files = self.tls.files(node_id)
        named = filter(None, (listener.advertised_host for listener in node.entry.named_listeners.values()))
        reached = (node.entry.host, node.client_address.host, *named, "localhost", "127.0.0.1", "::1")
        names = (node_dns_name(node_id, cluster), shared_node_dns_name(cluster), *reached)
        _write_node(files, authority.issue(f"node {node_id}", names, CertificateUsage.NODE, days))
        return [files.certificate, files.key]

    def issue_client(self, authority: Authority, name: str, days: int, file: Path | None = None) -> Path:
        """Write a client's file. Raises FileExistsError if it holds anything but a certificate of the same user."""
        file = Path(os.path.abspath(file or self.client(name)))
        present = _certificate_in(file)
        if not (present and present.subject == name and _is_bundle(file, present)):
            _refuse_existing(file, f"it is not the client certificate of '{name}'")
        pems = authority.issue(name, (), CertificateUsage.CLIENT, days)
        write(file, pems.key + pems.certificate + read(self.tls.ca), secret=True)
        is_found = file.suffix == ".pem" and file.parent.samefile(self.tls.ca.parent)
        if not is_found and file not in (indexed := self.external_client_files()):
            write(self.index, b"".join(os.fsencode(path) + b"\n" for path in (*indexed, file)))
        return file

    def replace_trusted_cas(self, authorities: bytes, issued: Iterable[IssuedCertificate]) -> list[Path]:
        """Replace the trusted CAs, also in the files of the clients among `issued`, and return the files written."""
        write(self.tls.ca, authorities)
        bundles = [file for file, certificate in issued if _is_bundle(file, certificate)]
        for file in bundles:
            key, (certificate, *_) = keys_in(read(file))[0], certificates_in(read(file))
            write(file, key + certificate + authorities, secret=True)
        return [self.tls.ca, *bundles]


class IssuedCertificate(NamedTuple):
    file: Path
    certificate: Certificate


def _certificate_in(file: Path) -> Certificate | None:
    """Return the first certificate of a file, unless it is a CA's. Raises CertificateError if it cannot be read."""
    pems = certificates_in(read(file)) if file.is_file() else []
    certificate = parse(pems[0], file) if pems else None
    return None if certificate is None or certificate.is_ca else certificate


def _is_bundle(file: Path, certificate: Certificate) -> bool:
    return not certificate.can_serve and bool(keys_in(read(file)))


def _refuse_existing(file: Path, reason: str) -> None:
    if file.exists() and file.stat().st_size:
        raise FileExistsError(errno.EEXIST, f"it would be overwritten, but {reason}. Move it away first", str(file))


def _write_node(files: NodeTlsFiles, pems: Pems) -> None:
    # A node that reads the files between the two writes sees that they do not match, and waits.
    write(files.key, pems.key, secret=True)
    write(files.certificate, pems.certificate)


def make(folder: CertificateDirectory, days: int = CERTIFICATE_DAYS) -> list[Path]:
    """Write the certificates and keys that are missing, and return their files."""
    written = []
    if not folder.tls.ca.exists():
        _refuse_existing(folder.key, f"its certificate {folder.tls.ca.name} is missing")
        authority = Authority.create(f"{folder.config.cluster} authority", AUTHORITY_DAYS)
        write(folder.tls.ca, authority.certificate)
        write(folder.key, authority.key, secret=True)
        written += [folder.tls.ca, folder.key]
    if not folder.tls.seed_file.exists():
        write(folder.tls.seed_file, new_seed(), secret=True)
        written.append(folder.tls.seed_file)
    return written + folder.issue_missing(folder.authority(), days)


def secured_config(config: ClusterConfig, directory: Path) -> ClusterConfig:
    """Return a copy of `config` with TLS and ACLs enabled, and with ``admin`` as the administrator.

    The certificates are created below `directory`. Raises CertificateError or OSError.
    """
    tls = Tls.model_validate({}, context={"base": directory.resolve()})
    permissions = Permissions(administrators=(ADMIN_FILE.removesuffix(".pem"),))
    secured = config.model_copy(update={"tls": tls, "permissions": permissions})
    make(CertificateDirectory(secured, tls))
    return secured


def write(file: Path, text: bytes, *, secret: bool = False) -> None:
    """Write a file atomically. If `secret` is set, other users can never read it.

    A file that is replaced keeps its owner, group and mode, because its node may run as another user. Raises
    PermissionError if restoring the owner would require root.
    """
    file.parent.mkdir(parents=True, exist_ok=True)
    draft = file.with_name(f"{file.name}.new")
    draft.unlink(missing_ok=True)
    before = file.stat() if file.exists() else None
    with os.fdopen(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as opened:
        opened.write(text)
        if before is not None:
            mode = stat.S_IMODE(before.st_mode)
        elif secret:
            mode = 0o600
        else:
            mode = 0o644
        if before is not None and (before.st_uid, before.st_gid) != _owner(opened.fileno()):
            _restore_owner(opened.fileno(), file, before)
        os.fchmod(opened.fileno(), mode & 0o770 if secret else mode)
        opened.flush()
        os.fsync(opened.fileno())
    draft.replace(file)


def _owner(descriptor: int) -> tuple[int, int]:
    status = os.fstat(descriptor)
    return status.st_uid, status.st_gid


def _restore_owner(descriptor: int, file: Path, before: os.stat_result) -> None:
    try:
        os.fchown(descriptor, before.st_uid, before.st_gid)
    except PermissionError:
        file.with_name(f"{file.name}.new").unlink()
        why = (
            f"it belongs to user {before.st_uid}, group {before.st_gid}, and only root can replace it with the same "
            "owner"
        )
        raise PermissionError(errno.EPERM, why, str(file)) from None
