"""Keeps messages moving between queues while a backup runs, and looks for them in the restored cluster.

    jobs ──rejected──> waiting ──expired, through an exchange──> jobs
    mails ──rejected──> failed ──moved back──> mails

Nobody ever acknowledges a message, so each must be in one of these queues at all times.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from functools import partial
from itertools import count

from raftmq.settings import QueueSettings
from raftmq.testing.sim.pairs.shared_state import Context
from raftmq.testing.sim.workloads.workload import ClientTask, retry_until_done

GROUP = "movers"
EXCHANGE = "again"
PAUSE_S, PAUSE_FACTOR = 0.01, 1.01
"""The pause between moves grows, so that a long run has only a few hundred of them."""
MESSAGES = 4
"""The number of messages in each cycle."""

_PLAIN = QueueSettings(lease_ms=300, attempts_max=0, retention="delete_on_ack")
_FORWARDING = replace(_PLAIN, dead_letter_remove=True)
_QUEUES = {
    "jobs": replace(_FORWARDING, dead_letter_topic="waiting"),
    "waiting": replace(_FORWARDING, message_ttl_ms=20, at_expiry="park", dead_letter_exchange=EXCHANGE),
    "mails": replace(_FORWARDING, dead_letter_topic="failed"),
    "failed": _PLAIN,
}
_VALUES = {topic: [b"%s %d" % (topic.encode(), number) for number in range(MESSAGES)] for topic in ("jobs", "mails")}


class MovingMessages:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._found: set[bytes] = set()

    async def set_up(self, task: ClientTask) -> None:
        client = task.client
        plan = self._context.cluster.plan
        for topic in ("failed", "waiting", "mails", "jobs"):
            create = partial(client.admin.create_topic, topic, partitions=1, replication_factor=plan.replication_factor)
            await retry_until_done(partial(create, queue_groups={GROUP: _QUEUES[topic]}, exist_ok=True))
        await retry_until_done(partial(client.exchanges.declare, EXCHANGE, "fanout"))
        await retry_until_done(partial(client.exchanges.bind, EXCHANGE, topic="jobs"))
        for topic, values in _VALUES.items():
            async with client.producer(topic) as producer:
                for value in values:
                    await retry_until_done(partial(producer.send, value))

    async def keep_moving(self, task: ClientTask) -> None:
        queues = task.client.queues
        for step in count():
            with self._context.oracle.tolerating_errors():
                for topic in _VALUES:
                    for message in await queues.receive(topic, GROUP, task.rng.randint(1, MESSAGES)):
                        await queues.settle(topic, GROUP, [message.token], "park")
                        self._context.counts["messages moved beside a backup"] += 1
                await queues.move_back("failed", GROUP, max_messages=task.rng.randint(1, MESSAGES))
            await asyncio.sleep(PAUSE_S * PAUSE_FACTOR**step)

    def has_given_up_records(self) -> bool:
        histories = self._context.cluster.checker.histories
        topics = histories.metadata().topics
        return any(histories.for_group(topics[name].partitions[0].group).given_up for name in _QUEUES)

    async def describe_missing(self, task: ClientTask) -> str:
        """Receive what is ready, and describe the messages that have not been found so far."""
        for topic in ("jobs", "mails", "failed"):
            messages = await task.client.queues.receive(topic, GROUP, 100)
            self._found.update(message.value or b"" for message in messages)
        # A move back that the backup has interrupted keeps its lease for a minute.
        leased, _ = await task.client.queues.peek("failed", GROUP, 0, "leased")
        self._found.update(message.value or b"" for message in leased)
        missing = [value for values in _VALUES.values() for value in values if value not in self._found]
        return f"the backup lacks the moving messages {missing}" if missing else ""
