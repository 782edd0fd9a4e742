"""Issues a cluster's certificates, and writes each file to the path that the configuration specifies.

ca.pem        authorities that are trusted: goes to all nodes and clients
ca.key        signs certificates: stays where it was made, and goes to no node
node-1.pem    certificate of node 1: goes to that node alone, with node-1.key
access.seed   derives the secrets of access keys: goes to all nodes, and nowhere else
admin.pem     a client's key, certificate and authorities in one file; commands use this file automatically
"""

from __future__ import annotations

import errno
import os
import stat
from pathlib import Path

from raftmq.common.auth.access_keys import new_seed
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.tls import any_node_name, node_name
from raftmq.common.tls.certificate_authority import AUTHORITY_DAYS, CERTIFICATE_DAYS, Authority, Use
from raftmq.common.tls.pem import read
from raftmq.config.loader import load
from raftmq.config.models import ADMIN_FILE, ClusterConfig, Permissions, Tls


@frozen
class CertificateDirectory:
    """The files of a cluster's certificates, as its configuration names them."""

    config: ClusterConfig
    tls: Tls

    @classmethod
    def of(cls, config_file: Path) -> CertificateDirectory:
        """Read the configuration file. The cluster need not use TLS yet. Raises ConfigError."""
        config = load(config_file)
        where = {"base": config_file.resolve().parent}
        return cls(config, config.tls or Tls.model_validate({}, context=where))

    @property
    def key(self) -> Path:
        return self.tls.ca.with_suffix(".key")

    def client(self, name: str) -> Path:
        return self.tls.ca.with_name(f"{name}.pem")

    def authority(self) -> Authority:
        """Load the cluster's certificate authority. Raises CertificateError."""
        return Authority.load(self.tls.ca, self.key)

    def issue(self, authority: Authority, *, days: int, replace: bool) -> list[Path]:
        """Write certificates for the nodes and for the administrator, and return the files that were written.

        Existing certificates are kept unless `replace` is set.
        """
        written, cluster = [], self.config.cluster
        for node in map(self.config.node, (entry.id for entry in self.config.nodes)):
            files = self.tls.files(node.node_id)
            if replace or not files.certificate.exists():
                named = filter(None, (listener.advertised_host for listener in node.entry.named_listeners.values()))
                reached = (node.entry.host, node.client_address.host, *named, "localhost", "127.0.0.1", "::1")
                names = (node_name(node.node_id, cluster), any_node_name(cluster), *reached)
                pems = authority.issue(f"node {node.node_id}", names, Use.NODE, days)
                # A node that reads the files between the two writes sees that they do not match, and waits.
                write(files.key, pems.key, secret=True)
                write(files.certificate, pems.certificate)
                written.append(files.certificate)
        if replace or not self.tls.ca.with_name(ADMIN_FILE).exists():
            written.append(self.issue_client(authority, ADMIN_FILE.removesuffix(".pem"), days))
        return written

    def issue_client(self, authority: Authority, name: str, days: int, file: Path | None = None) -> Path:
        pems = authority.issue(name, (), Use.CLIENT, days)
        file = file or self.client(name)
        write(file, pems.key + pems.certificate + read(self.tls.ca), secret=True)
        return file


def make(folder: CertificateDirectory, days: int = CERTIFICATE_DAYS) -> list[Path]:
    """Write the certificates and keys that are missing, and return their files."""
    written = []
    if not folder.tls.ca.exists():
        authority = Authority.create(f"{folder.config.cluster} authority", AUTHORITY_DAYS)
        write(folder.tls.ca, authority.certificate)
        write(folder.key, authority.key, secret=True)
        written += [folder.tls.ca, folder.key]
    if not folder.tls.seed_file.exists():
        write(folder.tls.seed_file, new_seed(), secret=True)
        written.append(folder.tls.seed_file)
    return written + folder.issue(folder.authority(), days=days, replace=False)


def closed(config: ClusterConfig, directory: Path) -> ClusterConfig:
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
        mode = (0o600 if secret else 0o644) if before is None else stat.S_IMODE(before.st_mode)
        if before is not None and (before.st_uid, before.st_gid) != _owner(opened.fileno()):
            _give(opened.fileno(), file, before)
        os.fchmod(opened.fileno(), mode & 0o770 if secret else mode)
    draft.replace(file)


def _owner(descriptor: int) -> tuple[int, int]:
    found = os.fstat(descriptor)
    return found.st_uid, found.st_gid


def _give(descriptor: int, file: Path, before: os.stat_result) -> None:
    try:
        os.fchown(descriptor, before.st_uid, before.st_gid)
    except PermissionError:
        file.with_name(f"{file.name}.new").unlink()
        why = (
            f"it belongs to user {before.st_uid}, group {before.st_gid}, and only root can replace it with the same "
            "owner"
        )
        raise PermissionError(errno.EPERM, why, str(file)) from None
