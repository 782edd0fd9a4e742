"""Arguments that have no effect are stored for the management API, and change nothing else."""

from __future__ import annotations

import json
from collections.abc import Iterator
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from pamqp.commands import Queue

from raftmq.common.auth.principals import NODE
from raftmq.core.metadata.feature_gates import IGNORED_ARGUMENTS
from raftmq.definitions.apply import apply_resources
from raftmq.node.client_context import ClientContext
from raftmq.node.net.interceptor import CallCounts
from raftmq.protocols.amqp.declarations import parse_queue_declaration, parse_stored_declaration
from raftmq.server.definitions.resource_loader import load_resources
from tests.support.protocols.simulated import FrontEndCluster, front_end_cluster

LAZY = {"x-queue-mode": "lazy"}


@pytest.fixture(scope="module")
def cluster() -> Iterator[FrontEndCluster]:
    with front_end_cluster() as cluster:
        yield cluster


@pytest.mark.parametrize(
    ("given", "kept"),
    [
        ({"a": b"\xff", "b": [Decimal(1)], "c": float("nan"), "\udc80": 1, **LAZY}, LAZY),
        ({"a": {"b": [None, 1.5]}}, {"a": {"b": [None, 1.5]}}),
        ({"a": "é" * 1_000, **LAZY}, {}),
    ],
)
def test_label_keeps_the_ignored_arguments_that_it_can_hold(given: dict[str, Any], kept: dict[str, Any]) -> None:
    label = parse_queue_declaration("q", True, False, False, {"x-max-length": 1, **given}).label
    stored = parse_stored_declaration(label)
    assert (stored.arguments, stored.ignored) == ({"x-max-length": 1}, kept)


@pytest.mark.parametrize("ignored", ["[1]", '{"a": NaN}'])
def test_label_with_invalid_ignored_arguments_is_no_declaration(ignored: str) -> None:
    assert parse_stored_declaration(f'{{"name": "q", "ignored": {ignored}}}') is None


@pytest.mark.extended
@pytest.mark.parametrize("lasts", [True, False])
def test_binding_is_the_same_however_x_match_is_spelled(cluster: FrontEndCluster, lasts: bool) -> None:
    spellings = [{"a": "b"}, {"a": "b", "x-match": "all"}, {"a": "b", "x-match": "all-with-x"}]
    name = f"spelled-{lasts}"

    async def scenario() -> None:
        async with cluster.amqp(1) as home, cluster.amqp(2) as amqp:
            await home.declare(name, lasts=lasts)
            for order in (spellings, spellings[1:], spellings[::-1]):
                for arguments in order:
                    await amqp.bind(name, "amq.headers", arguments=arguments)
                await amqp.publish("", b"bound", exchange="amq.headers", headers={"a": "b"})
                await amqp.call(Queue.Unbind(queue=name, exchange="amq.headers", arguments=order[-1]))
                await amqp.publish("", b"unbound", exchange="amq.headers", headers={"a": "b"})
                assert await amqp.drain(name) == [b"bound"]

    cluster.run(scenario())


@pytest.mark.extended
@pytest.mark.parametrize(("version", "kept"), [(0, LAZY), (IGNORED_ARGUMENTS - 1, {})], ids=["asked", "older"])
def test_definitions_file_stores_ignored_arguments_and_does_not_compare_them(
    cluster: FrontEndCluster, tmp_path: Path, version: int, kept: dict[str, str]
) -> None:
    core = cluster.sim.node_cores[0]
    process = cluster.sim.nodes[core.controller.node_id].process
    call = partial(ClientContext(core.access, CallCounts(), caller=NODE).call, retry=True)
    name = f"filed-{version}"

    def apply(arguments: dict[str, Any]) -> str:
        (file := tmp_path / "definitions.yml").write_text(json.dumps({"queues": {name: {"arguments": arguments}}}))
        (result,) = cluster.sim.finish(
            process, apply_resources(call, load_resources(file), cluster_version=version), 120
        )
        return result.state.value

    states = [apply(arguments) for arguments in (LAZY, LAZY, {}, {"x-odd": 1}, {"x-max-length": 1})]
    assert states == ["created", "unchanged", "unchanged", "unchanged", "different"]
    assert parse_stored_declaration(core.controller.image.topics[name].settings.amqp_settings).ignored == kept
