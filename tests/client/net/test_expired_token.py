"""A token's source may get the next token only some time after the last has expired."""

from __future__ import annotations

from typing import Any

import pytest

from raftmq.client import Client
from raftmq.client.net import login
from raftmq.errors import Unauthenticated
from tests.support.client.cluster import Cluster, Fault

pytestmark = pytest.mark.extended


async def test_call_is_retried_until_the_source_has_a_valid_token(
    cluster: Cluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refused(*_: Any) -> bool:
        return True

    monkeypatch.setattr(login, "NEW_TOKEN_S", (0.0,) * len(login.NEW_TOKEN_S))
    monkeypatch.setattr(login.Session, "renew_after_rejection", refused)
    cluster.create("t")
    await client.list_offsets("t")
    monkeypatch.setattr(client._metadata.channels()[0]._session, "_has_token_source", True)
    cluster.script("ListOffsets", *[Fault(refuse=Unauthenticated("the token has expired"))] * 3)
    assert await client.list_offsets("t")
