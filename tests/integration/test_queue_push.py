"""``raftmq queue push`` as a process, between real nodes and a receiver on loopback."""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import ssl
import sys
import time
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random
from typing import Any

import pytest
from aiohttp import web

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.client.admin.queues import PeekedMessage, State
from raftmq.common.ids import NodeId
from raftmq.common.tls.certificate_authority import Authority, CertificateUsage
from raftmq.settings import QueueSettings
from tests.integration.clusters import free_ports
from tests.integration.workload import until
from tests.support.cli.webhooks import NEW, OLD, Receiver, Request, receiving, status
from tests.support.integration.exchanges import EXAMPLES

pytestmark = pytest.mark.integration

HOUR_MS = 3_600_000
UNIT = Path(__file__).parents[2] / "deploy/systemd/raftmq-push@.service"


@dataclass
class Queue:
    """The queue group "billing" of the topic "orders"."""

    cluster: LocalCluster
    client: raftmq.Client
    folder: Path
    partitions: int = 1

    async def create(self, values: int = 0, **settings: Any) -> None:
        await self.client.admin.create_topic("orders", partitions=self.partitions)
        await self.client.queues.set_group("orders", "billing", QueueSettings(**settings))
        for number in range(values):
            await self.send(b"%d" % number, partition=number % self.partitions)

    async def send(self, value: bytes | None, **options: Any) -> None:
        async with self.client.producer("orders") as producer:
            await producer.send(value, **options)

    async def count(self, name: str) -> int:
        _, counts = await self.client.queues.describe_group("orders", "billing")
        return sum(getattr(partition, name) for partition in counts)

    async def until(self, name: str, count: int) -> None:
        async def is_reached() -> bool:
            return await self.count(name) == count

        await until(is_reached)

    async def peek(self, state: State) -> list[PeekedMessage]:
        pages = [await self.client.queues.peek("orders", "billing", number, state) for number in range(self.partitions)]
        return [message for messages, _ in pages for message in messages]

    @property
    def log(self) -> str:
        return (self.folder / "log").read_text()

    def pushing(self, url: str, *options: str) -> Any:
        return self.running("queue", "push", "orders", "billing", url, "--secret-file=secrets", *options)

    @asynccontextmanager
    async def running(self, *arguments: str) -> AsyncIterator[asyncio.subprocess.Process]:
        """Run a command, and kill it at the end of the block."""
        variables = os.environ | {"RAFTMQ_BOOTSTRAP": self.cluster.bootstrap, "no_proxy": "*"}
        with (self.folder / "log").open("ab") as log:
            process = await asyncio.create_subprocess_exec(
                sys.executable, "-m", "raftmq", *arguments, stdout=log, stderr=log, cwd=self.folder, env=variables
            )
        try:
            yield process
        finally:
            if process.returncode is None:
                process.kill()
            await process.wait()
            print(self.log)


@pytest.fixture
async def queue(cluster: LocalCluster, tmp_path: Path) -> AsyncIterator[Queue]:
    (tmp_path / "secrets").write_text(OLD)
    async with raftmq.connect(cluster.bootstrap) as client:
        yield Queue(cluster, client, tmp_path)


@pytest.fixture
async def receiver() -> AsyncIterator[Receiver]:
    async with receiving() as receiver:
        yield receiver


async def test_webhook_signatures_verify_during_a_secret_rotation(queue: Queue, receiver: Receiver) -> None:
    await queue.create()
    headers = [("Content-Type", b"text/csv; charset=latin-1"), ("host", b"other"), ("webhook-id", b"forged")]
    await queue.send(b"\xff\0.", key=b"a b\r\n\xff", headers=headers)
    async with queue.pushing(receiver.url.replace("//", "//user:password@") + "/hook?token=a%2Fb"):
        await receiver.received(1)
        for count, (secrets, value) in enumerate([(f"{OLD}\n{NEW}\n", None), (NEW, b"{}")], 2):
            (queue.folder / "secrets").write_text(secrets)
            await queue.send(value)
            await receiver.received(count)
        await queue.until("acked", 3)
    first, tombstone, _ = requests = receiver.requests
    signed = [(request.is_signed_with(OLD), request.is_signed_with(NEW)) for request in requests]
    assert signed == [(True, False), (True, True), (False, True)]
    assert not replace(first, body=b"\xff\0,").is_signed_with(OLD)
    assert (first.path, first.body, len({request.id for request in requests})) == ("/hook?token=a%2Fb", b"\xff\0.", 3)
    assert first.headers.items() >= {
        "content-type": "text/csv; charset=latin-1", "host": receiver.url.removeprefix("http://"),
        "authorization": "Basic dXNlcjpwYXNzd29yZA==", "raftmq-topic": "orders", "raftmq-partition": "0",
        "raftmq-offset": "0", "raftmq-attempt": "1", "raftmq-key": "a%20b%0D%0A%FF",
    }.items()  # fmt: skip
    assert (tombstone.body, tombstone.headers["raftmq-tombstone"]) == (b"", "true")
    assert tombstone.headers["content-type"] == "application/octet-stream"


async def test_webhook_is_acked_only_on_2xx_and_dead_letters_are_pushed_after_a_redrive(
    queue: Queue, receiver: Receiver
) -> None:
    codes = [301, 307, 404, 408, 500]

    async def fail(request: Request) -> web.StreamResponse:
        return await status(codes[int(request.body)], location="/elsewhere")(request)

    await queue.create(len(codes), attempts_max=10, backoff_first_ms=1, backoff_max_ms=1)
    receiver.respond = fail
    async with queue.pushing(f"{receiver.url}/?token=private"):
        await queue.until("parked", len(codes))
        assert [letter.error for letter in await queue.peek("parked")] == [f"HTTP {code}" for code in codes]
        assert len(receiver.requests) == 50
        receiver.respond = status(204)
        await queue.client.queues.redrive("orders", "billing")
        await queue.until("acked", len(codes))
    assert {request.path for request in receiver.requests} == {"/?token=private"}
    assert len({(request.id, request.body) for request in receiver.requests}) == len(codes)
    assert "HTTP 404" in queue.log
    assert "private" not in queue.log
    assert len(queue.log.splitlines()) < 50


@pytest.mark.parametrize(
    ("backoff_ms", "retry_after", "delay_ms"), [(1, "86400", HOUR_MS), (2 * HOUR_MS, "1", 2 * HOUR_MS)]
)
async def test_webhook_retry_waits_for_the_longer_of_backoff_and_retry_after(
    queue: Queue, receiver: Receiver, backoff_ms: int, retry_after: str, delay_ms: int
) -> None:
    await queue.create(1, backoff_first_ms=backoff_ms, backoff_max_ms=backoff_ms, backoff_jitter_percent=0)
    receiver.respond = status(500, **{"Retry-After": retry_after})
    async with queue.pushing(receiver.url):
        await queue.until("delayed", 1)
    (delayed,) = await queue.peek("delayed")
    assert delay_ms - HOUR_MS // 10 < delayed.remaining_ms <= delay_ms


async def test_cli_explain_queue_exits_with_1_when_webhook_deliveries_keep_failing(
    queue: Queue, receiver: Receiver
) -> None:
    await queue.create(1, backoff_first_ms=1, backoff_max_ms=1)
    receiver.respond = lambda request: status(500, **{"Retry-After": "3600"} if receiver.requests[1:] else {})(request)
    async with queue.pushing(receiver.url):
        await receiver.received(2)
        await queue.until("delayed", 1)
    async with queue.running("explain", "queue", "orders", "billing") as explain:
        assert (await explain.wait(), "--state delayed" in queue.log) == (1, True)


async def test_webhook_worker_exits_on_http_410_without_counting_a_delivery_attempt(
    queue: Queue, receiver: Receiver
) -> None:
    await queue.create(5, attempts_max=1)
    receiver.respond = status(410)
    async with queue.pushing(receiver.url, "--concurrency=1") as worker:
        assert await worker.wait() == 4
    assert len(receiver.requests) == 1
    assert [(message.attempts, message.failures) for message in await queue.peek("ready")] == [(0, 0)] * 5


async def test_webhook_worker_paused_by_http_429_stops_on_sigterm_without_counting_a_delivery_attempt(
    queue: Queue, receiver: Receiver
) -> None:
    await queue.create(5, attempts_max=1)
    receiver.respond = status(429, **{"Retry-After": "3600"})
    async with queue.pushing(receiver.url, "--concurrency=1") as worker:
        await receiver.received(1)
        worker.terminate()
        await worker.wait()
    assert len(receiver.requests) == 1
    assert [(message.attempts, message.failures) for message in await queue.peek("ready")] == [(0, 0)] * 5


async def test_webhook_worker_creates_its_queue_group_only_at_startup_and_only_if_asked_to(
    queue: Queue, receiver: Receiver
) -> None:
    queue.partitions = 3
    await queue.create(17)
    await queue.client.queues.delete_group("orders", "billing")
    async with queue.pushing(receiver.url) as worker:
        assert (await worker.wait(), "raftmq queue create orders billing" in queue.log) == (4, True)
    async with queue.pushing(receiver.url, "--create") as worker:
        await receiver.received(17)
        await queue.until("acked", 17)
        await queue.client.queues.delete_group("orders", "billing")
        assert await worker.wait() == 4
    assert (len(receiver.requests), await queue.client.queues.list_groups("orders")) == (17, ())
    assert (" 17 " in queue.log, "attempts_max=100" in queue.log.partition(" 17 ")[2]) == (True, True)


async def test_push_worker_uses_a_proxy_and_rereads_its_authorization_file(queue: Queue, receiver: Receiver) -> None:
    closed_address = f"127.0.0.1:{free_ports(1)[0]}"
    await queue.create(1)
    (queue.folder / "token").write_text("Bearer old\n")
    async with queue.pushing(f"http://{closed_address}/", f"--proxy={receiver.url}", "--authorization-file=token"):
        await receiver.received(1)
        (queue.folder / "token").write_text("Bearer new\n")
        await queue.send(b"later")
        await queue.until("acked", 2)
    found = [(request.headers["host"], request.headers["authorization"]) for request in receiver.requests]
    assert found == [(closed_address, "Bearer old"), (closed_address, "Bearer new")]


async def test_systemd_push_worker_leases_up_to_its_concurrency_and_drains_on_sigterm(
    queue: Queue, receiver: Receiver
) -> None:
    may_respond = asyncio.Event()

    async def hold(_: Request) -> web.Response:
        await may_respond.wait()
        return web.Response()

    unit = dict(re.findall(r"^(\w+)=(.*)$", UNIT.read_text(), re.MULTILINE))
    command = unit["ExecStart"]
    variables = {"%d": ".", "$OPTIONS": "--concurrency 3 --timeout 1h", "${URL}": receiver.url}
    for name, value in (variables | {"${TOPIC}": "orders", "${GROUP}": "billing"}).items():
        command = command.replace(name, value)
    await queue.create(10)
    receiver.respond = hold
    async with queue.running(*shlex.split(command)[1:]) as worker:
        await receiver.received(3)
        assert (await queue.count("leased"), len(receiver.requests)) == (3, 3)
        worker.terminate()
        assert await queue.count("leased") == 3
        may_respond.set()
        assert await worker.wait() == int(unit["SuccessExitStatus"])
    assert (await queue.count("acked"), await queue.count("leased")) == (len(receiver.requests), 0)


async def test_push_worker_verifies_the_server_and_presents_a_client_certificate(queue: Queue) -> None:
    authority = Authority.create("receivers")
    pems = authority.issue("receiver", ["127.0.0.1"], CertificateUsage.NODE)
    (queue.folder / "ca.pem").write_bytes(authority.certificate)
    (queue.folder / "receiver.pem").write_bytes(pems.certificate + pems.key)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(queue.folder / "receiver.pem")
    tls.load_verify_locations(queue.folder / "ca.pem")
    tls.verify_mode = ssl.CERT_REQUIRED
    await queue.create(1, attempts_max=1)
    async with receiving(tls) as receiver:
        async with queue.pushing(receiver.url) as worker:
            await queue.until("parked", 1)
            worker.terminate()
            await worker.wait()
        assert ("certificate" in (await queue.peek("parked"))[0].error, receiver.requests) == (True, [])
        await queue.client.queues.redrive("orders", "billing")
        async with queue.pushing(receiver.url, "--ca-file=ca.pem", "--client-cert-file=receiver.pem") as worker:
            await queue.until("acked", 1)
            worker.terminate()
            await worker.wait()


async def test_queue_rate_limit_applies_across_two_push_workers(queue: Queue, receiver: Receiver) -> None:
    """A slow machine only makes the deliveries later. The queue allows a burst of at most one second's messages."""
    await queue.create(drain_per_s=10)
    async with queue.pushing(receiver.url), queue.pushing(receiver.url), queue.client.producer("orders") as producer:
        await producer.send(b"first")
        await receiver.received(1)
        began = time.monotonic()
        await asyncio.gather(*(producer.send(b"%d" % number) for number in range(30)))
        await receiver.received(31)
        assert time.monotonic() - began >= 1.9
    assert len({request.body for request in receiver.requests}) == 31


async def test_no_webhook_is_lost_when_a_leader_and_the_push_worker_are_killed(
    queue: Queue, receiver: Receiver
) -> None:
    rng = Random(1)
    accepted = set[bytes]()
    total = 120

    async def fail_at_random(request: Request) -> web.Response:
        if rng.random() < 0.4:
            return web.Response(status=500)
        accepted.add(request.body)
        return web.Response()

    async def is_drained() -> bool:
        return await queue.count("acked") + await queue.count("parked") == total

    queue.partitions = 3
    await queue.create(attempts_max=3, backoff_first_ms=10, lease_ms=1_000)
    receiver.respond = fail_at_random
    async with queue.client.producer("orders") as producer:
        async with queue.pushing(receiver.url):
            await asyncio.gather(*(producer.send(b"%d" % number, partition=number % 3) for number in range(60)))
            await receiver.received(20)
        async with queue.pushing(receiver.url):
            await receiver.received(50)
            leader = NodeId((await queue.client.admin.describe_topic("orders")).partitions[0].leader)
            await queue.cluster.kill(leader)
            await asyncio.gather(*(producer.send(b"%d" % number, partition=number % 3) for number in range(60, total)))
            await until(is_drained)
    dead = {letter.value for letter in await queue.peek("parked")}
    await queue.cluster.start(leader)
    await queue.cluster.wait_ready()
    assert accepted | dead == {b"%d" % number for number in range(total)}
    ids = defaultdict(set)
    for request in receiver.requests:
        assert request.is_signed_with(OLD)
        ids[request.body].add(request.id)
    assert len(receiver.requests) > len(ids) == len(set().union(*ids.values()))


async def test_webhook_example_delivers_to_both_endpoints_with_retries(cluster: LocalCluster) -> None:
    example = await asyncio.create_subprocess_exec(
        sys.executable, EXAMPLES / "notification_webhooks.py", cluster.bootstrap, stdout=asyncio.subprocess.PIPE
    )
    try:
        printed, _ = await example.communicate()
    finally:
        if example.returncode is None:
            example.kill()
            await example.wait()
    attempts = dict(re.findall(r"^(\w+): sent .* in attempt (\d+)$", printed.decode(), re.MULTILINE))
    assert (example.returncode, attempts.keys()) == (0, {"mails", "texts"})
    assert int(attempts["texts"]) > 1
