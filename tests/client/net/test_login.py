"""Tests credentials that come from the environment, and from files that change while the client runs."""

from __future__ import annotations

import os
from pathlib import Path
from threading import Thread

import pytest

from raftmq.client.net.login import PasswordLogin, SecretFile, create_session
from raftmq.common.tls.certificate_authority import Authority
from raftmq.common.tls.client import Credentials
from raftmq.errors import InvalidArgument
from tests.common.tls.files import write_client


@pytest.fixture
def credentials(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Credentials:
    for name in ("RAFTMQ_USER", "RAFTMQ_PASSWORD_FILE", "RAFTMQ_TOKEN", "RAFTMQ_TOKEN_FILE"):
        monkeypatch.delenv(name, raising=False)
    return Credentials(write_client(tmp_path / "me.pem", Authority.create("tests")))


def test_secret_file_is_reread_and_keeps_its_last_value_during_rotation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    file = tmp_path / "secret"
    file.write_text("first\r\nand a comment")
    secret = SecretFile(Path("secret"))
    monkeypatch.chdir("/")
    found = [secret()]
    file.write_text("")
    found.append(secret())
    file.unlink()
    found.append(secret())
    file.write_text("second\n")
    assert [*found, secret()] == ["first", "first", "first", "second"]
    with pytest.raises(InvalidArgument, match=r"the password file .* cannot be read"):
        SecretFile(tmp_path / "none")


def test_secret_from_a_pipe_is_read_only_once(tmp_path: Path) -> None:
    """A shell creates such a pipe for ``<(command)``."""
    os.mkfifo(tmp_path / "pipe")
    writing = Thread(target=(tmp_path / "pipe").write_text, args=("from a command\n",))
    writing.start()
    secret = SecretFile(tmp_path / "pipe")
    writing.join()
    assert [secret(), secret()] == ["from a command"] * 2


async def test_environment_variables_select_token_and_password_files(
    credentials: Credentials, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "secret"
    file.write_text("a token\n")
    monkeypatch.setenv("RAFTMQ_TOKEN_FILE", str(file))
    session = create_session("", None, None, None, credentials)
    assert session._get_token is not None
    file.write_text("a newer token\n")
    assert await session._get_token(None) == ("a newer token", None)  # type: ignore[arg-type]
    monkeypatch.setenv("RAFTMQ_USER", "billing")
    with pytest.raises(InvalidArgument, match="RAFTMQ_PASSWORD_FILE"):
        create_session("", None, None, None, credentials)
    monkeypatch.setenv("RAFTMQ_PASSWORD_FILE", str(file))
    assert isinstance(create_session("", None, None, None, credentials)._get_token, PasswordLogin)
    assert create_session("", None, None, None, None)._get_token is None, "it counts with TLS only"
