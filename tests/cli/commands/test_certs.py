"""``raftmq certs`` renews all that it has issued, locks nobody out, and overwrites nothing else."""

from __future__ import annotations

from pathlib import Path

import pytest
from typer.testing import CliRunner

from raftmq.cli.commands.access.certs import app
from raftmq.common.tls.certificate_authority import Authority
from raftmq.common.tls.certificates import is_signed_by, parse
from raftmq.common.tls.client import read_bundle
from tests.common.tls.files import write_client

pytestmark = pytest.mark.extended

NODE = "  - {{id: {0}, client_port: 940{0}, peer_port: 950{0}, http_port: 960{0}, data: n{0}, host: mq{0}}}\n"


def certs(command: str) -> int:
    return CliRunner().invoke(app, command.split()).exit_code


def contents() -> dict[str, bytes]:
    return {str(file): file.read_bytes() for file in Path().rglob("*") if file.is_file()}


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A node, a node that another file has added, and two clients, one of them in another directory."""
    monkeypatch.chdir(tmp_path)
    Path("cluster.yml").write_text(f"cluster: c\ntls:\nnodes:\n{NODE.format(1)}")
    Path("grown.yml").write_text(f"cluster: c\ntls:\nnodes:\n{NODE.format(1)}{NODE.format(2)}")
    for command in ("create", "create --config grown.yml", "client billing", "client shop --out apps/shop.crt"):
        assert certs(command) == 0


CLIENTS = ("certs/admin.pem", "certs/billing.pem", "apps/shop.crt")
NODES = ("certs/node-1.pem", "certs/node-2.pem")


def test_certs_renew_replaces_only_certificates_issued_by_its_ca() -> None:
    partner = Authority.create("partner")
    write_client(Path("certs/partner.pem"), partner)
    Path("certs/ca.pem").write_bytes(Path("certs/ca.pem").read_bytes() + partner.certificate)
    before = contents()
    assert certs("renew") == 0
    changed = {name: text for name, text in contents().items() if text != before[name]}
    assert changed.keys() == {*CLIENTS, *NODES, "certs/node-1.key", "certs/node-2.key"}
    for name in (*CLIENTS, *NODES):
        old = parse(before[name], name)
        new = parse(changed[name], name)
        assert (new.subject, new.names) == (old.subject, old.names)


def test_certs_renew_prints_the_name_of_every_file_that_it_changed() -> None:
    before = contents()
    listed = CliRunner().invoke(app, ["renew"]).output
    assert [name for name, text in contents().items() if text != before[name] and name not in listed] == []


def test_old_and_new_certificates_trust_each_other_at_every_step_of_a_ca_rotation() -> None:
    def state() -> tuple[list[bytes], list[bytes]]:
        trusted = [Path("certs/ca.pem").read_bytes(), *(read_bundle(Path(name)).roots for name in CLIENTS)]
        return [Path(name).read_bytes() for name in (*NODES, *CLIENTS)], trusted

    first = state()
    for command in ("authority", "renew", "authority --drop-old"):
        shown, trusted = state()
        assert certs(command) == 0
        now_shown, now_trusted = state()
        assert all(is_signed_by(one, roots) for one in shown + now_shown for roots in trusted + now_trusted), command
    assert not any(is_signed_by(one, roots) for one in first[0] for roots in state()[1])


def test_certs_renew_leaves_a_client_certificate_unchanged_if_its_ca_is_no_longer_trusted() -> None:
    revoked = Path("certs/billing.pem").rename("revoked")
    assert [certs(command) for command in ("authority", "renew", "authority --drop-old")] == [0, 0, 0]
    before = revoked.rename("certs/billing.pem").read_bytes()
    assert certs("renew") == 0
    assert Path("certs/billing.pem").read_bytes() == before


def test_the_old_ca_is_not_dropped_before_its_certificates_are_renewed() -> None:
    assert certs("authority") == 0
    before = contents()
    assert (certs("authority --drop-old"), contents()) == (2, before)


@pytest.mark.parametrize(
    ("lost", "command"),
    [
        ("", "client ca"),
        ("", "client node-1"),
        ("", "client node-3"),
        ("", "client shop --out certs/ca.key"),
        ("", "client shop --out certs/billing.pem"),
        ("certs/ca.pem", "create"),
        ("certs/node-1.pem", "create"),
    ],
)
def test_certs_commands_refuse_to_overwrite_unrelated_files(lost: str, command: str) -> None:
    if lost:
        Path(lost).unlink()
    before = contents()
    assert (certs(command), contents()) == (2, before)


def test_client_certificate_can_be_reissued() -> None:
    assert certs("client billing") == 0
