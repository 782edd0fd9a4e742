"""A secret file is read the same way in any encoding and with any line endings."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from raftmq.cli.commands.mirrors.mirror_options import _parse_properties
from raftmq.cli.push.signing import SigningSecrets
from raftmq.client.net.login import read_password
from raftmq.common.auth.access_keys import parse_seeds
from raftmq.common.secret_files import read_secret_file
from raftmq.common.tls import pem
from raftmq.node.backup.bucket.encoding import Key
from raftmq.server.definitions.file_schema import UserDefinition

READERS: dict[str, tuple[str, Callable[[Path], object]]] = {
    "login": ("correct horsë ", read_password),
    "definitions": ("correct horsë ", lambda file: UserDefinition(password_file=file).password()),
    "backup key": ("ab" * 32, lambda file: Key.read(file).id),
    "access seed": ("ab" * 32, lambda file: parse_seeds(pem.read(file))),
    "webhook": ("whsec_" + "A" * 32, lambda file: SigningSecrets(file).current()),
    "Kafka properties": ("sasl.password=x", _parse_properties),
    "PEM": ("-----BEGIN X-----\nAA==\n-----END X-----", lambda file: pem.blocks(pem.read(file))),
}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("reader", READERS)
def test_secret_file_with_a_byte_order_mark_and_crlf_is_read_the_same_as_a_plain_one(
    tmp_path: Path, reader: str, encoding: str
) -> None:
    (text, read), plain, saved = READERS[reader], tmp_path / "plain", tmp_path / "saved"
    plain.write_text(f"{text}\n", "utf-8")
    saved.write_text(f"{text}\n", encoding, newline="\r\n")
    assert read(plain)
    assert read(saved) == read(plain)


def test_undecodable_secret_file_is_rejected_without_quoting_it(tmp_path: Path) -> None:
    (tmp_path / "latin").write_bytes(b"secr\xe9t")
    with pytest.raises(OSError, check=lambda error: "e9" not in error.strerror):
        read_secret_file(tmp_path / "latin")
