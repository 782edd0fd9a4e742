"""Sends the requests of ``raftmq.definitions`` through a client."""

from __future__ import annotations

from typing import Any

from raftmq.client.admin import plans
from raftmq.client.net.router import DEFAULT_TIMEOUT_MS, AdminApiBase
from raftmq.common.rpc import AnyMethod
from raftmq.common.rpc_methods import APPLY_PLAN, CREATE_TOPICS, MAKE_PLAN

_TIMEOUTS_MS: dict[AnyMethod, int] = {CREATE_TOPICS: 120_000, MAKE_PLAN: plans.TIMEOUT_MS, APPLY_PLAN: plans.TIMEOUT_MS}


class RpcCaller(AdminApiBase):
    async def call(self, method: AnyMethod, request: Any) -> Any:
        timeout_ms = _TIMEOUTS_MS.get(method, DEFAULT_TIMEOUT_MS)
        return await (self._read if method.reads else self._write)(method, request, timeout_ms)
