"""Finding the process that listens on a port."""

from __future__ import annotations

import os
import socket

import pytest

from raftmq.cli.process_lookup import describe_port_owner


def test_port_owner_is_found_although_it_closes_other_files_meanwhile(monkeypatch: pytest.MonkeyPatch) -> None:
    readlink = os.readlink

    def read_only_sockets(link):
        if not (target := readlink(link)).startswith("socket:"):
            raise FileNotFoundError(link)
        return target

    with socket.create_server(("127.0.0.1", 0)) as listener, monkeypatch.context() as patch:
        patch.setattr(os, "readlink", read_only_sockets)
        assert describe_port_owner(listener.getsockname()[1]).startswith(f"pid {os.getpid()} ")
