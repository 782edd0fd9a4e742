"""Queue group settings in protobuf: an unset field has its default, and 0 means 0."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from raftmq.client.admin import queues as queue_admin
from raftmq.core.metadata.queue_groups import check_settings
from raftmq.errors import InvalidArgument
from raftmq.node.broker.queues.groups import settings_from_proto, settings_to_proto
from raftmq.settings import QueueSettings
from raftmq.v1 import queue_pb2


def test_unset_queue_settings_have_their_defaults() -> None:
    assert settings_from_proto(queue_pb2.QueueGroupSettings()) == QueueSettings()


def test_queue_max_attempts_of_zero_meaning_unlimited_survives_protobuf_conversion() -> None:
    """Zero means no limit. If it became the default, an outage of a few seconds would drop messages."""
    wanted = queue_admin.settings_to_proto(queue_admin.QueueSettings(attempts_max=0))
    found = settings_from_proto(queue_pb2.QueueGroupSettings.FromString(wanted.SerializeToString()))
    check_settings(found)
    assert found.attempts_max == 0
    assert settings_to_proto(found).HasField("attempts_max")


@pytest.mark.parametrize("name", ["processed_keys_max", "redrives_max", "backoff_factor_percent", "sample_one_in"])
def test_zero_is_rejected_for_queue_settings_that_must_be_positive(name: str) -> None:
    changes: dict[str, Any] = {name: 0}
    with pytest.raises(InvalidArgument, match=f"{name} must be greater than 0") as refused:
        queue_admin.settings_to_proto(replace(queue_admin.QueueSettings(), **changes))
    assert refused.value.field == f"settings.{name}"
    if name != "sample_one_in":
        settings = queue_pb2.QueueGroupSettings()
        backoff = name.startswith("backoff_")
        setattr(settings.backoff if backoff else settings, name.removeprefix("backoff_"), 0)
        with pytest.raises(InvalidArgument):
            check_settings(settings_from_proto(settings))
