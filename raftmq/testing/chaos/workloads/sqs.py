"""The SQS workload: boto3 clients that send batches, and workers that change the visibility of single messages.

Each client stays with one node until a request fails or its time is up (see ``node_choice``). The clients record the
same history as raftmq's own clients. They treat receipt handles as opaque, except that the offset and the lease are
decoded for the history.
"""

from __future__ import annotations

import asyncio
import base64
import random
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cache, partial
from importlib.util import find_spec
from typing import Any

from raftmq.node.broker.queues.receive import pack_token, unpack_token
from raftmq.protocols.sqs.attributes import ACCOUNT, GROUP, default_queue_settings
from raftmq.testing.chaos.experiment import SqsClients
from raftmq.testing.chaos.workloads.node_choice import NodeChoice
from raftmq.testing.chaos.workloads.shared_state import BACK_OFF_S, LoadContext, decode, encode
from raftmq.testing.chaos.workloads.work_queue import WatchedQueue

BATCH_MAX = 10
CONNECT_S = 2
ANSWER_S = SqsClients(workload="sqs").timeout_s
WAIT_S = 1
WORDS = {"delete": 85, "longer": 3, "shorter": 3, "at once": 7, "desert": 2}
"""The actions that a worker takes on a message, with their weights in percent."""
REPEATED = 0.15
"""The share of batches that are sent to a FIFO queue once more, with other bodies."""
_TOKEN_BYTES = len(pack_token(0, 0, 0, b""))


def why_unavailable(*, tls: bool) -> str:
    """Return why this workload cannot run here, or an empty string if it can."""
    if tls:
        return "this workload does not support TLS"
    return "" if find_spec("boto3") else "this workload needs the package boto3: pip install boto3"


def prepare(endpoints: Sequence[str]) -> None:
    """Create boto3 clients in advance, because the first ones take seconds on a busy machine."""
    for endpoint in endpoints:
        _client(endpoint, ANSWER_S)


@cache
def _client(endpoint: str, timeout_s: int) -> Any:
    """Return a client that does not retry and does not look up credentials or defaults."""
    import boto3
    from botocore.config import Config

    config = Config(
        connect_timeout=CONNECT_S,
        read_timeout=timeout_s,
        retries={"total_max_attempts": 1},
        proxies={},
        defaults_mode="legacy",
        max_pool_connections=128,
    )
    keys = dict.fromkeys(("aws_access_key_id", "aws_secret_access_key"), "chaos")  # an unsecured cluster ignores them
    return boto3.client("sqs", "us-east-1", endpoint_url=endpoint, config=config, **keys)


def start(plan: SqsClients, load: LoadContext, number: int, seed: int) -> None:
    is_made = asyncio.Event()
    queue = WatchedQueue(load, GROUP)
    for i in range(plan.senders):
        node = NodeChoice(load.sqs_endpoints, i, plan.senders)
        sender = _Sender(plan, load, f"sender-{number + 1}.{i + 1}", node, random.Random(f"{seed}/{number}/s{i}"))
        load.start(f"sqs-send-{number}-{i}", sender.run(is_made))
    load.start_worker_task(f"sqs-work-{number}", _create_queue_and_run_workers(plan, queue, is_made, number, seed))


async def _create_queue_and_run_workers(
    plan: SqsClients, queue: WatchedQueue, is_made: asyncio.Event, number: int, seed: int
) -> None:
    # Create the queue as CreateQueue does for an existing topic. SQS does not report failures, so none are counted.
    settings = default_queue_settings(is_fifo=plan.fifo, is_own=False)
    await queue.create(
        replace(settings, lease_ms=1000 * plan.visibility_s, expiry_is_failure=False), key_runs=plan.fifo
    )
    is_made.set()
    async with asyncio.TaskGroup() as workers:
        for i in range(plan.workers):
            rng = random.Random(f"{seed}/{number}/w{i}")
            node = NodeChoice(queue.load.sqs_endpoints, i, plan.workers)
            workers.create_task(_Worker(plan, queue.load, f"worker-{number + 1}.{i + 1}", node, rng).run())


class _Failed(Exception):
    """A request failed, although it may have been applied."""


@dataclass
class _SqsClient:
    plan: SqsClients
    load: LoadContext
    name: str
    node: NodeChoice[str]
    rng: random.Random
    thread: ThreadPoolExecutor = field(default_factory=lambda: ThreadPoolExecutor(1))
    stay_began: float = field(default_factory=time.monotonic)

    async def _send_request(self, operation: str, **parameters: object) -> Any:
        """Send a request and return its response. Raises _Failed if it fails."""
        from botocore.exceptions import BotoCoreError, ClientError

        endpoint = self.node.address
        client = _client(endpoint, self.plan.timeout_s)
        call = partial(getattr(client, operation), QueueUrl=f"{endpoint}/{ACCOUNT}/{self.load.topic}")
        try:
            with self.load.attempt(self.name):
                response = await asyncio.get_running_loop().run_in_executor(self.thread, partial(call, **parameters))
        except (BotoCoreError, ClientError) as error:
            self.node.move_to_next_node()
            raise _Failed(type(error).__name__) from error
        if time.monotonic() > self.stay_began + self.plan.life_ms / 1000:
            self.stay_began = time.monotonic()
            self.node.rotate_starting_node()
        return response


class _Sender(_SqsClient):
    """A client that sends messages through SQS.

    For a FIFO queue, it retries a batch with the same deduplication ids until it succeeds or the load ends.
    """

    async def run(self, is_made: asyncio.Event) -> None:
        await is_made.wait()
        recorder = self.load.recorder
        recorder.write(
            "client", client=self.name, idempotent=self.plan.fifo, at_least_once=not self.plan.fifo, writer=self.name
        )
        async for count in self.load.batches_due(self.plan.rate / self.plan.senders):
            if values := [recorder.new_value() for _ in range(min(count, BATCH_MAX))]:
                await self._send(values)

    async def _send(self, values: list[int]) -> None:
        recorder = self.load.recorder
        entries = list(map(self._build_batch_entry, values))
        op = recorder.record_invocation("send", client=self.name, partition=self.load.partition_name(0), values=values)
        while not (is_sent := await self._try_send_batch(entries)):
            if not (await self.load.pause(BACK_OFF_S) and self.plan.fifo):
                break
        if not is_sent:
            recorder.settle("send", op, "info", error="FAILED")
            return
        recorder.settle("send", op, "ok", offset=-1)
        if self.plan.fifo and self.rng.random() < REPEATED:
            self.node.move_to_next_node()
            await self._try_send_batch([entry | {"MessageBody": "came second"} for entry in entries])

    def _build_batch_entry(self, value: int) -> dict[str, str]:
        entry = {"Id": str(value), "MessageBody": encode(value, self.plan.value_bytes).decode()}
        if self.plan.fifo:
            entry |= {
                "MessageGroupId": f"g{self.rng.randrange(self.plan.groups)}",
                "MessageDeduplicationId": str(value),
            }
        return entry

    async def _try_send_batch(self, entries: list[dict[str, str]]) -> bool:
        try:
            return not (await self._send_request("send_message_batch", Entries=entries)).get("Failed")
        except _Failed:
            return False


@dataclass
class _Message:
    handle: str
    about: dict[str, object]
    """The fields that identify the delivery in the history."""
    told: dict[str, object]
    until: int
    """The time until which the message is certainly invisible, in the recorder's microseconds."""


class _Worker(_SqsClient):
    """A worker that processes the messages of a response in order.

    In a FIFO queue, it abandons the rest of a response if it cannot delete a message. After the load ends, it deletes
    all messages.
    """

    async def run(self) -> None:
        while True:
            try:
                await self._process_messages(await self._receive())
            except _Failed as error:
                self.load.recorder.write("died", client=self.name, error="REQUEST_FAILED", message=str(error))
                await asyncio.sleep(BACK_OFF_S)

    async def _receive(self) -> list[_Message]:
        until = self.load.recorder.now_us + 1_000_000 * self.plan.visibility_s
        answer = await self._send_request(
            "receive_message", MaxNumberOfMessages=BATCH_MAX, WaitTimeSeconds=WAIT_S, AttributeNames=["All"]
        )
        messages = []
        partition = self.load.partition_name(0)
        for message in answer.get("Messages", ()):
            handle = message["ReceiptHandle"]
            attributes = message["Attributes"]
            lease, offset, _ = unpack_token(base64.b64decode(handle)[-_TOKEN_BYTES:])
            about = {"queue": GROUP, "client": self.name, "partition": partition, "offset": offset, "lease": lease}
            details = {
                "attempt": int(attributes["ApproximateReceiveCount"]),
                "failures": 0,
                "value": decode(message["Body"].encode()),
                "key": attributes.get("MessageGroupId", ""),
            }
            messages.append(_Message(handle, about, details, until))
        return messages

    async def _process_messages(self, messages: Sequence[_Message]) -> None:
        """Process the messages. Those that finish immediately are deleted in one batch."""
        done: list[tuple[_Message, int]] = []
        words = list(WORDS)
        weights = list(WORDS.values())
        for position, message in enumerate(messages):
            word = "delete" if self.load.stopping.is_set() else self.rng.choices(words, weights)[0]
            goes_on = word == "delete" or await self._delete(done) or not self.plan.fifo
            if goes_on and self._record_delivery(message):
                if word == "delete":
                    done.append(self._begin_ack(message))
                    continue
                goes_on = await self._process_slowly(message, word)
            else:
                goes_on = False
            if self.plan.fifo and not goes_on:
                await self._release_messages(messages[position + 1 :])
                break
        await self._delete(done)

    def _record_delivery(self, message: _Message) -> bool:
        """Record the delivery of a message, unless its visibility timeout may have expired.

        Returns whether it was recorded.
        """
        recorder = self.load.recorder
        now = recorder.now_us
        if now < message.until:
            recorder.counts["deliver ok"] += 1
            recorder.write("deliver", t=now, **message.about, **message.told, left=message.until - now)
        return now < message.until

    async def _process_slowly(self, message: _Message, word: str) -> bool:
        """Abandon the message, or change its visibility timeout and then process it. Returns whether it was deleted."""
        visibility_s = self.plan.visibility_s
        if word == "desert":
            return False
        seconds, work_s = {"longer": (3 * visibility_s, 1.2 * visibility_s), "shorter": (1, 1.2), "at once": (0, 0)}[
            word
        ]
        await self._change_visibility(message, seconds)
        await self.load.pause(work_s)
        return bool(seconds) and await self._delete([self._begin_ack(message)])

    async def _change_visibility(self, message: _Message, seconds: int) -> None:
        recorder = self.load.recorder
        alone = 1_000_000 * seconds
        until = recorder.now_us + alone
        message.until = min(message.until, until)
        op = recorder.record_invocation("verdict", **message.about, verdict="extend", alone=alone)
        try:
            await self._send_request(
                "change_message_visibility", ReceiptHandle=message.handle, VisibilityTimeout=seconds
            )
        except _Failed:
            recorder.settle("verdict", op, "info", error="FAILED")
        else:
            message.until, now = until, recorder.now_us
            recorder.settle("verdict", op, "ok", t=now, left=max(0, until - now))

    def _begin_ack(self, message: _Message) -> tuple[_Message, int]:
        return message, self.load.recorder.record_invocation("verdict", **message.about, verdict="ack")

    async def _delete(self, done: list[tuple[_Message, int]]) -> bool:
        """Delete the messages in `done`, clear the list, and return whether the node reported success for all of them.

        A standard queue also reports success for a stale receipt handle. There, a deletion is recorded as certain only
        if it was answered within the visibility timeout.
        """
        taken, done[:] = done[:], []
        entries = [{"Id": str(op), "ReceiptHandle": message.handle} for message, op in taken]
        deleted: set[int] = set()
        try:
            with suppress(_Failed):
                answer = await self._send_request("delete_message_batch", Entries=entries) if entries else {}
                deleted = {int(entry["Id"]) for entry in answer.get("Successful", ())}
        finally:
            recorder = self.load.recorder
            for message, op in taken:
                is_sure = op in deleted and (self.plan.fifo or recorder.now_us < message.until)
                recorder.settle("verdict", op, "ok" if is_sure else "info")
        return len(deleted) == len(taken)

    async def _release_messages(self, unseen: Sequence[_Message]) -> None:
        entries = [
            {"Id": str(at), "ReceiptHandle": message.handle, "VisibilityTimeout": 0}
            for at, message in enumerate(unseen)
        ]
        with suppress(_Failed):
            if entries:
                await self._send_request("change_message_visibility_batch", Entries=entries)
