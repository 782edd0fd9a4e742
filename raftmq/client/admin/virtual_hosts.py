"""The methods of ``client.admin`` that manage AMQP virtual hosts."""

from __future__ import annotations

from dataclasses import dataclass

from raftmq.client.net.protobuf_conversion import validating_constructor
from raftmq.client.net.router import DEFAULT_TIMEOUT_MS, AdminApiBase
from raftmq.common import rpc_methods
from raftmq.common.protobuf_conversion import from_message
from raftmq.v1 import admin_pb2


@dataclass(frozen=True, slots=True)
class VirtualHostDescription:
    """An AMQP virtual host, with the number of its topics and exchanges that the caller may describe."""

    name: str
    prefix: str
    """The beginning of its topic and exchange names, such as "live~". It is empty for "/"."""
    topics: int
    exchanges: int
    default_queue_type: str = ""
    """The type of durable queues that are declared without one. It is empty if it was never set, and then "classic"."""


class VirtualHostAdmin(AdminApiBase):
    """Manages virtual hosts, which are separate namespaces for the queues and exchanges of AMQP clients."""

    async def create_virtual_host(self, name: str, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> None:
        """Create a virtual host, unless it exists. Raises InvalidArgument."""
        request = validating_constructor(admin_pb2.CreateVirtualHostRequest)(name=name)
        await self._write(rpc_methods.CREATE_VIRTUAL_HOST, request, timeout_ms)

    async def alter_virtual_host(
        self, name: str, *, default_queue_type: str, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> None:
        """Set the type, "classic" or "quorum", of durable queues that AMQP clients declare without ``x-queue-type``.

        Existing queues keep their type. Raises InvalidArgument or NotFound.
        """
        request = validating_constructor(admin_pb2.AlterVirtualHostRequest)(
            name=name, default_queue_type=default_queue_type
        )
        await self._write(rpc_methods.ALTER_VIRTUAL_HOST, request, timeout_ms)

    async def delete_virtual_host(
        self, name: str, *, force: bool = False, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> None:
        """Delete a virtual host, and close its connections. Raises NotFound.

        With `force`, its queues, messages and exchanges are deleted too. Without it, they cause PreconditionFailed.
        """
        request = validating_constructor(admin_pb2.DeleteVirtualHostRequest)(name=name, force=force)
        await self._write(rpc_methods.DELETE_VIRTUAL_HOST, request, timeout_ms)

    async def list_virtual_hosts(self, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> tuple[VirtualHostDescription, ...]:
        """Return "/" and then the other virtual hosts that the caller may see, sorted by name."""
        request = admin_pb2.ListVirtualHostsRequest()
        response = await self._read(rpc_methods.LIST_VIRTUAL_HOSTS, request, timeout_ms)
        return tuple(from_message(VirtualHostDescription, vhost) for vhost in response.virtual_hosts)
