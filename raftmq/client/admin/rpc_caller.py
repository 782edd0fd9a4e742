"""Sends the requests of ``raftmq.definitions`` through a client."""

from __future__ import annotations

from typing import Any

from raftmq.client.net.router import DEFAULT_TIMEOUT_MS, AdminApiBase
from raftmq.common.rpc import AnyMethod


class RpcCaller(AdminApiBase):
    async def call(self, method: AnyMethod, request: Any) -> Any:
        return await (self._read if method.reads else self._write)(method, request, DEFAULT_TIMEOUT_MS)
