"""Validates the options for joining a consumer group."""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from typing import Any, Literal, TypedDict, Unpack, get_args

from raftmq.client.completion.open_objects import OpenObjects
from raftmq.client.consuming.commits import (
    CommitMode,
    GroupSettings,
    GroupStart,
    RebalanceCallback,
)
from raftmq.client.consuming.fetcher import FetchSettings
from raftmq.client.consuming.group_consumer import GroupConsumer
from raftmq.client.consuming.membership import MemberSettings
from raftmq.client.consuming.traced import TracedGroupConsumer
from raftmq.client.handling.sender import Sender
from raftmq.client.net.coordinator import CoordinatorClient
from raftmq.client.net.protobuf_conversion import in_range, unknown_option_error
from raftmq.client.net.router import Router
from raftmq.client.times import Duration, to_ms
from raftmq.client.tracing import is_tracing
from raftmq.client.types import Isolation
from raftmq.client.values import Codec
from raftmq.errors import InvalidArgument
from raftmq.v1 import groups_pb2

AssignorName = Literal["sticky", "rack_aware", "uniform", "range"]
ASSIGNORS = {name: groups_pb2.Assignor.Value(f"ASSIGNOR_{name.upper()}") for name in get_args(AssignorName)}
ASSIGNORS[""] = groups_pb2.ASSIGNOR_UNSPECIFIED
_WITHOUT_GROUP = {
    "partitions": "a group assigns partitions to its members",
    "until": "a member reads until it is closed",
}
"""The options that apply only without a group, each with the reason. They are accepted if their value is None."""
_OPTION_SYNONYMS = {
    "enable_auto_commit": 'commit="manual"',
    "auto_offset_reset": "start",
    "group_instance_id": "instance_id",
}
"""Maps the option names of Kafka clients to this client's names."""
TIMEOUT_MS = 30_000
_HOUR_MS = 3_600_000


class GroupOptions(TypedDict, total=False):
    """The options of a group consumer. All of them are optional."""

    start: GroupStart
    """Where to start in partitions without a committed offset: "earliest" (the default, which skips nothing), "latest"
    (only records sent after the block was entered), or "error". The starting offset is committed immediately, so the
    next run continues from there even if this one processes nothing."""
    commit: CommitMode
    """The commit mode: "after" (the default), "before", "manual" or "none". `GroupConsumer` lists their guarantees."""
    commit_interval_ms: Duration
    """The milliseconds between automatic commits in mode "after". Default: 1,000."""
    assignor: AssignorName
    """How partitions are assigned to members; the one that most members name applies. Default: "sticky"."""
    instance_id: str
    """A static member name that outlives the process. The next member that joins with this name immediately gets the
    same partitions, which are reserved until the session expires."""
    session_timeout_ms: Duration
    """The milliseconds without a heartbeat after which a member is considered dead. Default: 30,000; minimum: 1,000."""
    rebalance_timeout_ms: Duration
    """The milliseconds that a member may take to give up revoked partitions. Default: 60,000; minimum: 1,000."""
    on_assigned: RebalanceCallback
    """Called with newly assigned partitions, before any of their records is returned. If it raises a retriable raftmq
    error, it is called again.

    All three callbacks may be ``async def``. A plain function runs in the event loop and may use its objects, but must
    not block; use ``asyncio.to_thread`` for blocking work.
    """
    on_revoked: RebalanceCallback
    """Called with partitions that are being revoked. They return no more records, but offsets can still be
    committed."""
    on_lost: RebalanceCallback
    """Called with partitions that were lost because the coordinator missed this member's heartbeats. Other members may
    already be reading them. If this callback is not set, ``on_revoked`` is called instead."""
    on_trimmed: Literal["error", "earliest"]
    """What happens if records were removed before they were read. "earliest" (the default) skips to the oldest
    remaining record and logs the number missed (see `GroupConsumer.trimmed`). "error" raises OffsetOutOfRange."""
    rack: str
    """Partitions with a replica in this rack are preferred, and read from that replica while it is in sync."""
    client_id: str
    """The name shown in the group's description. Default: the host name and process id."""
    isolation: Isolation
    max_bytes: int
    max_wait_ms: Duration
    prefetch_bytes: int
    unavailable_timeout_ms: Duration
    """This option and the four before it mean the same as in `Client.topic_consumer`."""


def group_consumer(
    router: Router,
    sender: Sender,
    open_objects: OpenObjects,
    topics: tuple[str, ...],
    group: str,
    codec: Codec | None,
    **options: Unpack[GroupOptions],
) -> GroupConsumer[Any]:
    """Validate the options, and create a group consumer. See `Client.group_consumer`."""
    _reject_unknown_options(options)
    if not topics:
        raise InvalidArgument("must name at least one topic", field="topic")
    commit = options.get("commit", "after")
    start = options.get("start", "earliest")
    if commit not in ("after", "before", "manual", "none"):
        raise InvalidArgument(f'commit must be "after", "before", "manual" or "none", not {commit!r}', field="commit")
    if start not in ("earliest", "latest", "error"):
        raise InvalidArgument(
            f'start must be "earliest", "latest" or "error" in a consumer group, not {start!r}', field="start"
        )
    if options.get("assignor", "") not in ASSIGNORS:
        raise InvalidArgument(f"assignor must be one of {sorted(ASSIGNORS)[1:]}", field="assignor")
    session_ms = to_ms(options.get("session_timeout_ms", 30_000))
    rebalance_ms = to_ms(options.get("rebalance_timeout_ms", 60_000))
    in_range(1_000, _HOUR_MS, session_timeout_ms=session_ms, rebalance_timeout_ms=rebalance_ms)
    interval_ms = to_ms(options.get("commit_interval_ms", 1_000))
    in_range(1, _HOUR_MS, commit_interval_ms=interval_ms)
    fetch: dict[str, Any] = {
        name: to_ms(value) for name, value in options.items() if name in FetchSettings.__dataclass_fields__
    }
    member = MemberSettings(
        topics=tuple(dict.fromkeys(topics)),
        assignor=ASSIGNORS[options.get("assignor", "")],
        session_timeout_ms=session_ms,
        rebalance_timeout_ms=rebalance_ms,
        instance_id=options.get("instance_id", ""),
        rack=options.get("rack", ""),
        client_id=options.get("client_id", f"{socket.gethostname()}/{os.getpid()}"),
    )
    settings = GroupSettings(
        commit=commit,
        commit_interval_ms=interval_ms,
        start=start,
        timeout_ms=min(TIMEOUT_MS, session_ms),
        revoke_wait_ms=rebalance_ms // 2,
        on_assigned=options.get("on_assigned"),
        on_revoked=options.get("on_revoked"),
        on_lost=options.get("on_lost"),
    )
    kind = TracedGroupConsumer if is_tracing() else GroupConsumer
    return kind(
        topics,
        router,
        CoordinatorClient(router, group),
        FetchSettings(**fetch, codec=codec),
        member,
        settings,
        open_objects,
        sender,
    )


def _reject_unknown_options(options: Mapping[str, object]) -> None:
    """Reject unknown options with InvalidArgument.

    If a misspelt ``commit`` were ignored, records could be committed without being processed.
    """
    for name, value in options.items():
        if name in GroupOptions.__annotations__ or (name in _WITHOUT_GROUP and value is None):
            continue
        if name in _WITHOUT_GROUP:
            raise InvalidArgument(
                f"{name} applies only to a consumer without a group: {_WITHOUT_GROUP[name]}", field=name
            )
        raise unknown_option_error(name, "a member of a group", GroupOptions.__annotations__, _OPTION_SYNONYMS)
