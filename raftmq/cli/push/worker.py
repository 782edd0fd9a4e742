"""The queue worker that posts each message to an endpoint, and settles it according to the response."""

from __future__ import annotations

import asyncio
import logging
import math
import random
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from http import HTTPStatus

from raftmq.cli import output
from raftmq.cli.push.endpoint import Endpoint, PushResult
from raftmq.cli.push.signing import AuthorizationFile, SigningSecrets, build_webhook_headers
from raftmq.cli.push.throttle import Throttle
from raftmq.client import Client
from raftmq.client.admin.queues import QueueGroupDescription
from raftmq.client.queues.message import QueueMessage
from raftmq.core.partition.queues.settings import QueueSettings
from raftmq.errors import LeaseExpired, RaftmqError

_log = logging.getLogger("raftmq.queue")

SETTINGS_S = 10.0
"""How long the queue group's backoff settings are cached."""
LOOK_UP_MS = 2_000
LINES_PER_MINUTE = 20
OVERLOADED = frozenset(
    {HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.BAD_GATEWAY, HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.GATEWAY_TIMEOUT}
)
GATEWAY_PAUSES_S = (0.5, 1.0, 2.0, 4.0, 8.0, 15.0, 30.0)
"""How long a message waits after each 502, 503 or 504 of one attempt. The next such response fails the attempt, because
the message itself may be the cause."""


class Backoff:
    """Computes a queue group's retry delays in the worker, because a delay in a Retry request replaces the backoff."""

    def __init__(self, client: Client, topic: str, group: str) -> None:
        self._client = client
        self._topic = topic
        self._group = group
        self._settings = QueueSettings()
        self._settings_expire_at = -math.inf
        self._refresh_lock = asyncio.Lock()

    async def delay_ms(self, failures: int) -> int:
        """Return the delay after `failures` failures. If the cluster does not respond, use the last known settings."""
        async with self._refresh_lock:
            if time.monotonic() >= self._settings_expire_at:
                with suppress(RaftmqError):
                    await self._refresh_settings()
                self._settings_expire_at = time.monotonic() + SETTINGS_S
        return self._settings.backoff_ms(failures, random.getrandbits(64))

    async def _refresh_settings(self) -> None:
        for description in await self._client.queues.list_groups(self._topic, timeout_ms=LOOK_UP_MS):
            if description.group == self._group:
                self._settings = backoff_settings_of(description)


def backoff_settings_of(group: QueueGroupDescription) -> QueueSettings:
    settings = group.effective_settings or group.settings
    return QueueSettings(
        backoff_first_ms=settings.backoff_first_ms,
        backoff_factor_percent=settings.backoff_factor_percent,
        backoff_max_ms=settings.backoff_max_ms,
        backoff_jitter_percent=settings.backoff_jitter_percent,
    )


@dataclass
class Pusher:
    """Delivers the messages of one queue group. `content_type` applies to those that have none."""

    client: Client
    topic: str
    group: str
    endpoint: Endpoint
    secrets: SigningSecrets
    content_type: str
    authorization: AuthorizationFile | None = None
    _stop: asyncio.Event = field(default_factory=asyncio.Event, init=False)

    def __post_init__(self) -> None:
        self._backoff = Backoff(self.client, self.topic, self.group)
        self._throttle = Throttle(self._stop)

    async def run_until_endpoint_gone(self, concurrency: int) -> None:
        """Deliver messages until the endpoint responds with 410 Gone. Raises UnknownQueueGroup if the group is deleted.

        When cancelled, finish the requests in flight first, because the endpoint would otherwise get them twice.
        """
        with suppress(LeaseExpired):  # closing raises it for an old acknowledgement, whose message was delivered again
            await self._run_worker(concurrency)

    async def _run_worker(self, concurrency: int) -> None:
        async with self.client.queue(self.topic, self.group, prefetch=concurrency, create_group=False) as worker:
            running = asyncio.create_task(worker.run(self._deliver, concurrency=concurrency, stop=self._stop))
            try:
                await asyncio.shield(running)
            except asyncio.CancelledError:
                self._stop.set()
                await running
                raise

    async def _deliver(self, message: QueueMessage) -> None:
        """Post a message. The worker acknowledges it afterwards, unless this has settled it or raised an error."""
        result = await self._post_retrying_overload(message)
        if result is not None and result.is_success:
            return
        if result is None or result.status == HTTPStatus.GONE:
            self._stop.set()
            await message.release(undelivered=True)
            return
        delay_ms = None
        if result.retry_after_ms:
            delay_ms = max(result.retry_after_ms, await self._backoff.delay_ms(message.failures + 1))
        is_retried = await message.retry(delay_ms=delay_ms, error=result.description)
        end = "it will be retried" if is_retried else "it has reached the queue's attempt limit"
        _log.warning("%s failed in attempt %d (%s): %s", message.delivery, message.attempt, result.description, end)

    async def _post_retrying_overload(self, message: QueueMessage) -> PushResult | None:
        """Post a message, and repeat that while the receiver is overloaded. Return None if the worker stops first."""
        pauses_s = iter(GATEWAY_PAUSES_S)
        not_before = -math.inf
        while (started_at := await self._throttle.wait_for_turn(not_before)) is not None:
            headers = build_webhook_headers(message, self.secrets.current(), int(time.time()), self.content_type)
            if self.authorization is not None:
                headers["authorization"] = self.authorization.current()[0].decode()
            result = await self.endpoint.post(message.value or b"", headers)
            if result.is_success:
                self._throttle.note_success(started_at)
            if result.status not in OVERLOADED:
                return result
            self._throttle.note_overload(started_at, result.retry_after_ms / 1000)
            if result.status != HTTPStatus.TOO_MANY_REQUESTS and not result.retry_after_ms:
                if (pause_s := next(pauses_s, None)) is None:
                    return result
                not_before = asyncio.get_running_loop().time() + pause_s
            _log.warning("%s was not accepted (%s): the worker slows down", message.delivery, result.description)
        return None


class RateLimitedLog(logging.Handler):
    """Prints a limited number of lines per minute, so that an endpoint that is down cannot fill a disk with logs."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__()
        self._clock = clock
        self._minute_ends = -math.inf
        self._lines = 0

    def emit(self, record: logging.LogRecord) -> None:
        if (now := self._clock()) >= self._minute_ends:
            self._minute_ends = now + 60
            self._lines = 0
        self._lines += 1
        if self._lines <= LINES_PER_MINUTE:
            output.print_notice(record.getMessage())
        elif self._lines == LINES_PER_MINUTE + 1:
            output.print_notice(
                "further warnings are omitted for up to a minute; 'raftmq queue describe' counts failures"
            )
