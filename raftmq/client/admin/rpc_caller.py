"""Sends the requests of ``raftmq.definitions`` through a client."""

from __future__ import annotations

from typing import Any

from raftmq.client.net.router import DEFAULT_TIMEOUT_MS, AdminApiBase
from raftmq.common.rpc import AnyMethod
from raftmq.common.rpc_methods import CREATE_TOPICS

CREATE_TOPICS_TIMEOUT_MS = 120_000


class RpcCaller(AdminApiBase):
    async def call(self, method: AnyMethod, request: Any) -> Any:
        timeout_ms = CREATE_TOPICS_TIMEOUT_MS if method is CREATE_TOPICS else DEFAULT_TIMEOUT_MS
        return await (self._read if method.reads else self._write)(method, request, timeout_ms)
