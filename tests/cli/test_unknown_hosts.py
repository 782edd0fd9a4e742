"""An unknown host name is reported differently from a node that is down."""

from __future__ import annotations

import socket
from typing import Any

import pytest

from raftmq import connect
from raftmq.cli.exit_codes import ExitCode, explain_unknown_host
from raftmq.client.retry import RetryPolicy
from raftmq.errors import NoLeader, Unavailable

pytestmark = pytest.mark.extended


async def test_unresolvable_host_name_is_reported_as_a_dns_failure(
    monkeypatch: pytest.MonkeyPatch, closed_address: str
) -> None:
    def look_up(host: str, *_: object) -> list[Any]:
        if host != "127.0.0.1":
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return []

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    with pytest.raises(Unavailable) as refused:
        async with connect(closed_address, connect_timeout_ms=1_000):
            pass
    assert explain_unknown_host(refused.value) is None, "nothing listens there: the name is not to blame"

    explanation = explain_unknown_host(Unavailable("cannot connect to brokre:1", metadata={"host": "brokre"}))
    assert explanation is not None
    assert explanation.message.endswith("brokre:1: the name 'brokre' cannot be resolved (Name or service not known)")
    assert explanation.code is ExitCode.UNAVAILABLE
    assert explain_unknown_host(NoLeader("x")) is None


async def test_connection_error_carries_the_host_name(closed_address: str) -> None:
    def give_up(error: Exception, _waited_ms: int) -> None:
        raise error

    with pytest.raises(Unavailable) as refused:
        async with connect(closed_address.replace("127.0.0.1", "localhost"), retry=RetryPolicy(on_wait=give_up)):
            pass
    assert refused.value.metadata["host"] == "localhost"
