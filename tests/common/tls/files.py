"""Certificates for tests: an authority, and what it signs, written as a node or a client would find them."""

from __future__ import annotations

from pathlib import Path

from raftmq.common.tls import NodeTlsFiles, node_dns_name, shared_node_dns_name
from raftmq.common.tls.certificate_authority import Authority, CertificateUsage
from raftmq.common.tls.pem import Pems

CLUSTER = "cluster-a"


def node_pems(authority: Authority, node: int, cluster: str = CLUSTER) -> Pems:
    names = (node_dns_name(node, cluster), shared_node_dns_name(cluster), "localhost", "127.0.0.1")
    return authority.issue(f"node {node}", names, CertificateUsage.NODE)


def write_node(folder: Path, pems: Pems, roots: bytes | None = None) -> NodeTlsFiles:
    """Write a node's TLS files. `roots` are the CAs that it trusts, by default the one that signed its certificate."""
    files = NodeTlsFiles(folder / "ca.pem", folder / "node.pem", folder / "node.key")
    files.roots.write_bytes(pems.roots if roots is None else roots)
    files.key.write_bytes(pems.key)
    files.certificate.write_bytes(pems.certificate)
    return files


def write_client(file: Path, authority: Authority, name: str = "alice") -> Path:
    pems = authority.issue(name, (), CertificateUsage.CLIENT)
    file.write_bytes(pems.key + pems.certificate + pems.roots)
    return file
