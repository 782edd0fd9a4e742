"""Finds or creates a worker's queue group before the first request, and warns of what may surprise the operator."""

from __future__ import annotations

from shlex import join

from raftmq.cli import output
from raftmq.cli.exit_codes import CommandError, ExitCode
from raftmq.cli.push.worker import backoff_settings_of
from raftmq.client import Client
from raftmq.client.admin.queues import QueueGroupDescription
from raftmq.client.retry import RetryPolicy
from raftmq.common.durations import format_duration
from raftmq.errors import UnknownQueueGroup

CREATE_MS = 30_000
SHORT_RETRIES_MS = 3_600_000
RETRY_FOR_DAYS = ("attempts_max=100", "backoff_max_ms=1h")


async def ensure_group_exists(client: Client, topic: str, group: str, *, creates: bool) -> None:
    """Raise CommandError if the group is missing and `creates` is not set."""
    description = next(
        (candidate for candidate in await client.queues.list_groups(topic) if candidate.group == group), None
    )
    if description is None and not creates:
        raise missing_group_error(topic, group)
    description = description or await _create_group_by_polling(client, topic, group)
    if 0 <= (span_ms := retry_span_ms(description)) < SHORT_RETRIES_MS:
        command = join(("raftmq", "queue", "set", topic, group, *RETRY_FOR_DAYS))
        span = format_duration(round(span_ms, -3))
        output.print_notice(
            f"a message that keeps failing is given up after about {span}; to retry for days, run: {command}"
        )


def missing_group_error(topic: str, group: str) -> CommandError:
    command = join(("raftmq", "queue", "create", topic, group, "start=latest", *RETRY_FOR_DAYS))
    return CommandError(
        f"topic {topic} has no queue group {group}", hint=f"create it with: {command}", code=ExitCode.REFUSED
    )


def retry_span_ms(group: QueueGroupDescription) -> int:
    """Return the time from a message's first failure to its last, up to SHORT_RETRIES_MS, or -1 if it has no last."""
    settings = group.effective_settings or group.settings
    backoff = backoff_settings_of(group)
    span_ms = 0
    attempts = min(filter(None, (settings.attempts_max, settings.deliveries_max)), default=0)
    for failures in range(1, attempts):
        if (span_ms := span_ms + backoff.backoff_ms(failures, 0)) >= SHORT_RETRIES_MS:
            break
    return span_ms if attempts else -1


async def _create_group_by_polling(client: Client, topic: str, group: str) -> QueueGroupDescription:
    """Create the group by polling it, which needs only the permission to read, and wait until all leaders know it."""
    async with client.queue(topic, group, prefetch=1) as worker:
        await worker.polled(CREATE_MS)
    description, partitions = await RetryPolicy().call(
        lambda: client.queues.describe_group(topic, group),
        lambda error: isinstance(error, UnknownQueueGroup),
        timeout_ms=CREATE_MS,
    )
    backlog = sum(counts.backlog for counts in partitions)
    output.print_notice(
        f"created the queue group {group}, which starts with the {backlog:,} messages that the topic already has"
    )
    return description
