"""``grpc.health.v1`` and reflection on the client port."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest
from grpc import aio
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from raftmq.common.rpc import services
from raftmq.node.broker import ClientServer
from tests.node.broker.cluster import MAX_MESSAGE_BYTES, Node

pytestmark = pytest.mark.extended

SERVING = health_pb2.HealthCheckResponse.SERVING
NOT_SERVING = health_pb2.HealthCheckResponse.NOT_SERVING
SERVICE_UNKNOWN = health_pb2.HealthCheckResponse.SERVICE_UNKNOWN
END = aio.EOF  # type: ignore[attr-defined]  # the stubs do not know it
SERVICES = ["", *(service.full_name for service in services())]


def health_request(service: str) -> health_pb2.HealthCheckRequest:
    return health_pb2.HealthCheckRequest(service=service)


@pytest.fixture
def health(node: Node) -> Any:
    return health_pb2_grpc.HealthStub(node.channel)


@pytest.mark.parametrize("service", SERVICES)
async def test_health_check_reports_serving_until_shutdown(node: Node, health: Any, service: str) -> None:
    assert (await health.Check(health_request(service))).status == SERVING
    node.server.announce_shutdown()
    node.server.announce_shutdown()
    assert (await health.Check(health_request(service))).status == NOT_SERVING


async def test_health_check_of_an_unknown_service_is_not_found(health: Any) -> None:
    with pytest.raises(aio.AioRpcError) as refused:
        await health.Check(health_request("raftmq.v1.Nothing"))
    assert refused.value.code() is grpc.StatusCode.NOT_FOUND


async def test_health_watch_reports_shutdown_and_ends_with_the_listener(node: Node, health: Any) -> None:
    watched = health.Watch(health_request("raftmq.v1.Broker"))
    assert (await watched.read()).status == SERVING
    node.server.announce_shutdown()
    assert (await watched.read()).status == NOT_SERVING
    # Much longer than any test may take: the watcher must not use it up.
    await node.server.stop(10_000)
    assert await watched.read() is END


async def test_health_watch_of_an_unknown_service_stays_open(node: Node, health: Any) -> None:
    watched = health.Watch(health_request("raftmq.v1.Nothing"))
    assert (await watched.read()).status == SERVICE_UNKNOWN
    await node.server.stop(10_000)
    assert await watched.read() is END


async def test_health_watch_opened_during_shutdown_reports_not_serving(node: Node, health: Any) -> None:
    node.server.announce_shutdown()
    assert (await health.Watch(health_request("")).read()).status == NOT_SERVING


async def test_health_watchers_that_never_read_do_not_block_shutdown(node: Node, health: Any) -> None:
    watchers = [health.Watch(health_request(service)) for service in SERVICES for _ in range(10)]
    await asyncio.gather(*(watcher.initial_metadata() for watcher in watchers))
    node.server.announce_shutdown()
    assert (await health.Check(health_request(""))).status == NOT_SERVING
    await node.server.stop(10_000)


# -- reflection ----------------------------------------------------------------------------------------------------


async def reflected_services(channel: aio.Channel) -> list[str]:
    """Return the services that the listener lists through reflection."""
    stub = reflection_pb2_grpc.ServerReflectionStub(channel)

    async def question() -> AsyncIterator[reflection_pb2.ServerReflectionRequest]:
        yield reflection_pb2.ServerReflectionRequest(list_services="")

    async for answer in stub.ServerReflectionInfo(question()):
        return [service.name for service in answer.list_services_response.service]
    return []


async def test_grpc_reflection_is_disabled_by_default(node: Node) -> None:
    with pytest.raises(aio.AioRpcError) as refused:
        await reflected_services(node.channel)
    assert refused.value.code() is grpc.StatusCode.UNIMPLEMENTED


async def test_grpc_reflection_lists_all_services_when_enabled(node: Node) -> None:
    server = ClientServer("127.0.0.1:0", node.calls, max_message_bytes=MAX_MESSAGE_BYTES, reflection=True)
    port = await server.start()
    async with aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        names = await reflected_services(channel)
    await server.stop(0)
    own = {service.full_name for service in services()}
    assert set(names) == own | {"grpc.health.v1.Health", "grpc.reflection.v1alpha.ServerReflection"}


async def test_health_is_not_serving_while_the_node_is_cut_off(node: Node, health: Any) -> None:
    watched = health.Watch(health_request(""))
    assert (await watched.read()).status == SERVING
    for rejection, status in (("cut off", NOT_SERVING), ("", SERVING)):
        node.calls.connections.set_rejection_reason(rejection)
        assert (await watched.read()).status == status
        assert (await health.Check(health_request(""))).status == status
