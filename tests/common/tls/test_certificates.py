"""Parsing, checking and reloading certificates, and the errors for unusable files."""

from __future__ import annotations

import datetime as dt
import os
import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from raftmq.common.tls import Tls, node_dns_name
from raftmq.common.tls.certificate_authority import Authority, CertificateUsage
from raftmq.common.tls.certificate_watch import CertificateWatch
from raftmq.common.tls.certificates import check_pair, parse
from raftmq.common.tls.client import Credentials
from raftmq.common.tls.node_credentials import NodeTls, read_files
from raftmq.common.tls.pem import CertificateError, Pems
from raftmq.config.certificates import write

from .files import CLUSTER, node_pems, write_client, write_node


@pytest.fixture(scope="module")
def authority() -> Authority:
    return Authority.create("tests")


def test_parsed_certificate_has_its_subject_usage_and_validity(authority: Authority) -> None:
    found = parse(node_pems(authority, 7).certificate, "node.pem")
    assert (found.subject, found.issuer, found.is_ca, found.can_serve, found.can_dial) == (
        "node 7", "tests", False, True, True,
    )  # fmt: skip
    assert node_dns_name(7, CLUSTER) in found.names
    assert found.validity_problem() == ""
    assert "it expired on" in found.validity_problem(found.not_after + dt.timedelta(minutes=1))
    assert "it is not valid before" in found.validity_problem(found.not_before - dt.timedelta(minutes=1))


def test_loading_a_ca_bundle_selects_the_certificate_that_matches_the_ca_private_key(
    authority: Authority, tmp_path: Path
) -> None:
    other = Authority.create("other")
    (tmp_path / "ca.pem").write_bytes(other.certificate + authority.certificate)
    (tmp_path / "ca.key").write_bytes(authority.key)
    loaded = Authority.load(tmp_path / "ca.pem", tmp_path / "ca.key")
    assert loaded.certificate == authority.certificate
    (tmp_path / "ca.pem").write_bytes(other.certificate)
    with pytest.raises(CertificateError, match=r"none of the certificates in .* belongs to the key"):
        Authority.load(tmp_path / "ca.pem", tmp_path / "ca.key")


def _locked(key: bytes) -> bytes:
    secret = serialization.BestAvailableEncryption(b"secret")
    loaded = serialization.load_pem_private_key(key, None)
    return loaded.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, secret)


def test_key_and_certificate_errors_name_the_file(authority: Authority) -> None:
    good, other = (authority.issue("a", (), CertificateUsage.CLIENT) for _ in range(2))
    expired = authority.issue("a", (), CertificateUsage.CLIENT, days=-0.01)
    cases = {
        "does not match the certificate": Pems(b"", good.certificate, other.key),
        "encrypted with a passphrase": Pems(b"", good.certificate, _locked(good.key)),
        "holds no private key": Pems(b"", good.certificate, good.certificate),
        "holds no certificate": Pems(b"", b"\xff\xfenothing", good.key),
        "it expired on": expired,
    }
    for expected_text, pems in cases.items():
        with pytest.raises(CertificateError, match=expected_text) as error:
            check_pair(pems, "a.pem", "a.key")
        assert "a.pem" in str(error.value) or "a.key" in str(error.value)


def test_node_rejects_a_certificate_for_another_node_or_cluster(authority: Authority, tmp_path: Path) -> None:
    files = write_node(tmp_path, node_pems(authority, 2))
    assert NodeTls(files, 2, CLUSTER).version == 1
    with pytest.raises(CertificateError, match="is not for node 1: it must be issued"):
        NodeTls(files, 1, CLUSTER)
    with pytest.raises(CertificateError, match="is not for node 2: it must be issued"):
        NodeTls(files, 2, "another-cluster")


def test_a_node_cannot_use_a_clients_certificate(authority: Authority, tmp_path: Path) -> None:
    files = write_node(tmp_path, authority.issue("node 1", (node_dns_name(1, CLUSTER),), CertificateUsage.CLIENT))
    with pytest.raises(CertificateError, match="must be valid for both servers and clients"):
        read_files(files)


def test_node_rejects_a_1024_bit_rsa_key(authority: Authority, tmp_path: Path) -> None:
    key = rsa.generate_private_key(65537, 1024)
    now = datetime.now(UTC)
    draft = x509.CertificateBuilder(*[x509.Name([])] * 2, key.public_key(), 1, now, now + timedelta(days=1))
    certificate = draft.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
    private = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    with pytest.raises(CertificateError, match=r"node\.pem: EE_KEY_TOO_SMALL"):
        read_files(write_node(tmp_path, Pems(authority.certificate, certificate, private)))


def test_node_reloads_its_certificate_only_once_the_key_matches(authority: Authority, tmp_path: Path) -> None:
    files = write_node(tmp_path, node_pems(authority, 1))
    tls = NodeTls(files, 1, CLUSTER)
    assert not tls.refresh()
    new = node_pems(authority, 1)
    files.certificate.write_bytes(new.certificate)
    assert not tls.refresh(), "its key has not come yet"
    assert tls.certificate_watch.problems()
    files.key.write_bytes(new.key)
    assert tls.refresh()
    assert (tls.version, tls.certificate_watch.problems()) == (2, [])


@pytest.mark.parametrize("allow_anonymous", [False, True])
def test_tls_context_is_built_from_the_loaded_certificate_after_the_key_file_is_corrupted(
    authority: Authority, tmp_path: Path, allow_anonymous: bool
) -> None:
    files = write_node(tmp_path, node_pems(authority, 1))
    tls = NodeTls(files, 1, CLUSTER)
    files.key.write_text("not a key")
    assert not tls.refresh()
    context = tls.context(allow_anonymous=allow_anonymous)
    assert context.verify_mode is (ssl.CERT_OPTIONAL if allow_anonymous else ssl.CERT_REQUIRED)
    write_node(tmp_path, node_pems(authority, 1))
    assert tls.refresh()
    assert tls.context(allow_anonymous=allow_anonymous) is not context


def test_certificate_reload_ignores_another_nodes_certificate(authority: Authority, tmp_path: Path) -> None:
    tls = NodeTls(write_node(tmp_path, node_pems(authority, 1)), 1, CLUSTER)
    write_node(tmp_path, node_pems(authority, 2))
    assert not tls.refresh()
    assert (tls.certificate.subject, len(tls.certificate_watch.problems())) == ("node 1", 1)


def test_client_tls_chain_includes_its_own_intermediate_ca_and_no_unrelated_ca(
    authority: Authority, tmp_path: Path
) -> None:
    signed = authority.issue("intermediate", (), CertificateUsage.NODE)
    key = serialization.load_pem_private_key(signed.key, None)
    own = Authority(x509.load_pem_x509_certificate(signed.certificate), key).issue("alice", (), CertificateUsage.CLIENT)
    others = authority.certificate + Authority.create("other").certificate + signed.certificate
    (tmp_path / "alice.pem").write_bytes(own.key + own.certificate + others)
    assert Credentials(tmp_path / "alice.pem").pems == Pems(others, own.certificate + signed.certificate, own.key)


def test_expiry_monitor_tracks_each_clients_longest_valid_certificate_and_ignores_short_lived_ones(
    authority: Authority,
) -> None:
    watch = CertificateWatch()
    for user, days in (("renewed", 2), ("renewed", 300), ("renewed", 3), ("expiring", 5), ("short-lived", 1)):
        watch.note_pem(user, authority.issue(user, (), CertificateUsage.CLIENT, days).certificate)
    watch.note_pem("node 1", node_pems(authority, 1).certificate)
    days_left = {user: round((at_s - datetime.now(UTC).timestamp()) / 86_400) for user, at_s in watch.clients().items()}
    assert days_left == {"expiring": 5, "renewed": 300}


def test_client_tls_credentials_load_from_a_bundle_or_separate_files(authority: Authority, tmp_path: Path) -> None:
    bundle = write_client(tmp_path / "alice.pem", authority)
    (tmp_path / "ca.pem").write_bytes(authority.certificate)
    whole = Credentials(bundle).pems
    assert whole.roots == authority.certificate
    assert Credentials(Tls(ca=tmp_path / "ca.pem", certificate=bundle)).pems.roots == authority.certificate
    assert Credentials(tmp_path / "ca.pem").pems == Pems(authority.certificate), "a file without a key: whom to trust"
    with pytest.raises(CertificateError, match=r"nowhere\.pem cannot be read"):
        Credentials(tmp_path / "nowhere.pem")
    with pytest.raises(CertificateError, match="key was given without its certificate"):
        Credentials(Tls(key=bundle))


def test_renewed_key_file_keeps_its_owner_and_group_permissions(tmp_path: Path) -> None:
    """A node need not run as the user who renews its key."""
    file = tmp_path / "node-1.key"
    owner = (os.getuid(), os.getgid())
    write(file, b"old", secret=True)
    assert file.stat().st_mode & 0o777 == 0o600
    if os.geteuid() == 0:
        os.chown(file, *(owner := (65534, 65534)))
    for mode, after in ((0o440, 0o440), (0o644, 0o640)):
        file.chmod(mode)
        write(file, b"new", secret=True)
        found = file.stat()
        assert (found.st_uid, found.st_gid, found.st_mode & 0o777) == (*owner, after)
    before = os.umask(0o077)
    try:
        write(tmp_path / "node-1.pem", b"public")
    finally:
        os.umask(before)
    assert (tmp_path / "node-1.pem").stat().st_mode & 0o777 == 0o644
