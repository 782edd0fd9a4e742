"""Tests changing individual settings of a queue group."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from raftmq.client import RetryPolicy
from raftmq.client.admin.queues import QueueGroupDescription, Queues, QueueSettings
from raftmq.errors import InvalidArgument, UnexpectedVersion, UnknownQueueGroup


class ConcurrentlyAlteredQueues(Queues):
    """A fake with one group, which another client alters right after it is first read."""

    def __init__(self) -> None:
        router: Any = SimpleNamespace(policy=RetryPolicy(initial_ms=1, max_ms=2))
        super().__init__(router)
        self.group = QueueGroupDescription("orders", "packing", QueueSettings(attempts_max=3), 1)

    async def list_groups(self, topic: str = "", *, timeout_ms: int = 0) -> tuple[QueueGroupDescription, ...]:
        seen = self.group
        if seen.version == 1:
            self.group = replace(seen, settings=replace(seen.settings, at_end="drop"), version=2)
        return (seen,)

    async def set_group(
        self, topic: str, group: str, settings: QueueSettings | None = None, *, expected_version: int = 0, **_: Any
    ) -> QueueGroupDescription:
        if expected_version != self.group.version:
            raise UnexpectedVersion("somebody was here")
        assert settings is not None
        self.group = replace(self.group, settings=settings, version=expected_version + 1)
        return self.group


async def test_altering_a_queue_group_keeps_settings_that_another_client_changed_concurrently() -> None:
    queues = ConcurrentlyAlteredQueues()
    altered = await queues.alter_group("orders", "packing", paused=True)
    assert altered.settings == QueueSettings(attempts_max=3, at_end="drop", paused=True)


async def test_altering_a_queue_group_rejects_an_unknown_group_or_setting_name() -> None:
    queues = ConcurrentlyAlteredQueues()
    with pytest.raises(UnknownQueueGroup):
        await queues.alter_group("orders", "packers", paused=True)
    with pytest.raises(InvalidArgument) as refused:
        await queues.alter_group("orders", "packing", pausd=True)
    assert refused.value.field == "settings.pausd"
