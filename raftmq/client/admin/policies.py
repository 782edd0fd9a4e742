"""Provides ``client.policies``, which gives settings to all queues or exchanges whose names match a pattern."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from raftmq.client.net.protobuf_conversion import validating_constructor
from raftmq.client.net.router import DEFAULT_TIMEOUT_MS, AdminApiBase
from raftmq.common import rpc_methods
from raftmq.common.protobuf_conversion import from_message
from raftmq.errors import InvalidArgument
from raftmq.v1 import admin_pb2


@dataclass(frozen=True, slots=True)
class PolicyDescription:
    """A policy. See `Policies.set`."""

    vhost: str
    name: str
    pattern: str
    definition: Mapping[str, Any]
    apply_to: str
    priority: int
    operator: bool


class Policies(AdminApiBase):
    """Manages policies, as ``client.policies``."""

    async def set(
        self,
        name: str,
        pattern: str,
        definition: Mapping[str, Any],
        *,
        vhost: str = "/",
        apply_to: str = "all",
        priority: int = 0,
        operator: bool = False,
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
    ) -> None:
        """Create or replace a policy. It applies to existing queues and exchanges, and to those created later.

        pattern: a regular expression that must match a part of the name, such as "^orders".
        definition: RabbitMQ's keys and their values, such as ``{"max-length": 1000}``.
        apply_to: "all", "queues", "classic_queues", "quorum_queues" or "exchanges".
        priority: only the matching policy with the highest priority applies.
        operator: set an operator policy, which applies to queues in addition to their policy.

        Raises InvalidArgument naming the field, and NotFound if the virtual host does not exist.
        """
        try:
            text = json.dumps(dict(definition))
        except TypeError, ValueError:
            raise InvalidArgument('must be a mapping such as {"max-length": 1000}', field="definition") from None
        policy = validating_constructor(admin_pb2.Policy)(
            vhost=vhost,
            name=name,
            pattern=pattern,
            definition=text,
            apply_to=apply_to,
            priority=priority,
            is_operator=operator,
        )
        await self._write(rpc_methods.SET_POLICY, admin_pb2.SetPolicyRequest(policy=policy), timeout_ms)

    async def delete(
        self, name: str, *, vhost: str = "/", operator: bool = False, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> None:
        """Delete a policy. Its queues get the next matching policy, or their own settings. Raises NotFound."""
        request = validating_constructor(admin_pb2.DeletePolicyRequest)(vhost=vhost, name=name, is_operator=operator)
        await self._write(rpc_methods.DELETE_POLICY, request, timeout_ms)

    async def list(self, vhost: str = "", *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> tuple[PolicyDescription, ...]:
        """Return the policies of a virtual host, or of all if `vhost` is empty, with the highest priority first."""
        request = validating_constructor(admin_pb2.ListPoliciesRequest)(vhost=vhost)
        response = await self._read(rpc_methods.LIST_POLICIES, request, timeout_ms)
        return tuple(
            from_message(
                PolicyDescription, policy, definition=json.loads(policy.definition), operator=policy.is_operator
            )
            for policy in response.policies
        )
