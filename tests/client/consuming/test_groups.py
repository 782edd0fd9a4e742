"""Tests the administration of consumer groups when a response is lost."""

from __future__ import annotations

from typing import Any, cast

import pytest

from raftmq.client.admin import groups
from raftmq.client.admin.groups import Groups
from raftmq.client.completion.open_objects import OpenObjects
from raftmq.client.consuming.group_options import group_consumer
from raftmq.client.net.router import Router
from raftmq.errors import InvalidArgument, NoLeader, Unavailable, UnknownGroup
from raftmq.v1 import groups_pb2
from tests.support.client.commits import LOST, ScriptedCalls


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return a function that scripts the coordinator's responses."""

    def answering(*answers: Any) -> ScriptedCalls:
        scripted = ScriptedCalls(*answers)
        monkeypatch.setattr(groups, "CoordinatorClient", lambda _router, _group: scripted)
        return scripted

    return answering


async def test_relative_offset_reset_is_not_retried_after_a_lost_response(calls: Any) -> None:
    """A repeated shift would skip or redeliver records."""
    outside = Groups(cast(Router, None))
    done = groups_pb2.ResetOffsetsResponse()
    asked = calls(NoLeader("an election"), LOST, done).asked
    with pytest.raises(Unavailable):
        await outside.reset("billing", "orders", shift=10)
    assert len(asked) == 2
    asked = calls(NoLeader("an election"), LOST, done).asked
    await outside.reset("billing", "orders", 10)
    assert len(asked) == 3


async def test_retried_group_delete_succeeds_if_the_group_is_already_gone(calls: Any) -> None:
    outside = Groups(cast(Router, None))
    for unknown in (outside.delete, lambda group: outside.delete_offsets(group, "orders")):
        calls(LOST, UnknownGroup("there is no such group"))
        await unknown("billing")
        calls(UnknownGroup("there is no such group"))
        with pytest.raises(UnknownGroup):
            await unknown("billing")


@pytest.mark.parametrize(
    ("name", "value", "hint"),
    [
        ("enable_auto_commit", False, 'commit="manual"'),
        ("comit", "manual", r"did you mean commit\?"),
        ("strange", 1, "the options are assignor, "),
        ("partitions", [0], "applies only to a consumer without a group"),
        ("until", "high_watermark", "applies only to a consumer without a group"),
        ("on_trimmed", "latest", 'on_trimmed must be "error" or "earliest"'),
    ],
)
def test_group_consumer_rejects_an_unknown_option_with_a_hint(name: str, value: object, hint) -> None:
    """If the option were ignored, an application could auto-commit while it believes that this is turned off."""
    options: Any = {name: value}
    with pytest.raises(InvalidArgument, match=hint) as caught:
        group_consumer(cast("Router", None), None, OpenObjects(), ("t",), "g", None, **options)
    assert caught.value.field == name


def test_group_consumer_accepts_standalone_consumer_options_that_are_set_to_none() -> None:
    """Applications pass the same options to consumers with and without a group."""
    nothing: Any = {"partitions": None, "until": None}
    assert group_consumer(cast("Router", None), None, OpenObjects(), ("t",), "g", None, **nothing).group == "g"
