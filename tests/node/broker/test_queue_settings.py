"""Settings of queue groups on the wire: what is unset has its default, and 0 is 0."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from raftmq.client import queue_admin
from raftmq.core.metadata.queue_groups import check_settings
from raftmq.errors import InvalidArgument
from raftmq.node.broker.queues.groups import settings_of, settings_to_proto
from raftmq.settings import QueueSettings
from raftmq.v1 import queue_pb2
from tests.support.messages import message


def test_what_is_unset_has_its_default() -> None:
    assert settings_of(queue_pb2.QueueGroupSettings()) == QueueSettings()


def test_without_limit_on_attempts_no_message_comes_to_its_end() -> None:
    """It stood for the default, and messages were dropped after an outage of some seconds."""
    wanted = queue_admin.settings_to_proto(queue_admin.QueueSettings(attempts_max=0))
    found = settings_of(queue_pb2.QueueGroupSettings.FromString(wanted.SerializeToString()))
    check_settings(found)
    assert found.attempts_max == 0
    assert settings_to_proto(found).HasField("attempts_max")


@pytest.mark.parametrize("name", ["processed_keys_max", "redrives_max", "backoff_factor_percent", "sample_one_in"])
def test_0_is_refused_where_it_would_be_another_number(name: str) -> None:
    changes: dict[str, Any] = {name: 0}
    with pytest.raises(InvalidArgument, match=message("must-be-greater-than-0", name=name)) as refused:
        queue_admin.settings_to_proto(replace(queue_admin.QueueSettings(), **changes))
    assert refused.value.field == f"settings.{name}"
    if name != "sample_one_in":
        settings = queue_pb2.QueueGroupSettings()
        backoff = name.startswith("backoff_")
        setattr(settings.backoff if backoff else settings, name.removeprefix("backoff_"), 0)
        with pytest.raises(InvalidArgument):
            check_settings(settings_of(settings))
