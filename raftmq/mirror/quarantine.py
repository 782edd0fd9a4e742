"""Keeps track of the topics that cannot be copied until an operator acts, so that the others still are."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import NamedTuple

from raftmq.errors import RaftmqError
from raftmq.mirror.findings import Finding, Kind
from raftmq.mirror.source import MirrorError, Warn

RETRY_S = 30.0
"""How long a failed topic rests before the mirror tries it again."""
Failure = MirrorError | RaftmqError
_HINT = "correct the cause, or leave the topic out with --exclude"


class _Entry(NamedTuple):
    failure: Failure
    retry_at: float


class Quarantine:
    """The failed topics of a mirror.

    They get no progress reports. So their report age grows, and no promotion takes them for complete, even with a
    release that does not know findings.
    """

    def __init__(self, warn: Warn) -> None:
        self._warn = warn
        self._failed_topics: dict[str, _Entry] = {}

    def __contains__(self, topic: str) -> bool:
        return topic in self._failed_topics

    def add(self, topic: str, failure: Failure) -> None:
        self._failed_topics[topic] = _Entry(failure, asyncio.get_running_loop().time() + RETRY_S)
        self._warn(f"{_describe_failure(topic, failure)}. The mirror retries it every {RETRY_S:g} s")

    def release(self, topic: str) -> None:
        if self._failed_topics.pop(topic, None):
            self._warn(f"topic {topic} is being copied again")

    def keep_only(self, topics: Collection[str]) -> None:
        self._failed_topics = {topic: entry for topic, entry in self._failed_topics.items() if topic in topics}

    def is_backing_off(self, topic: str) -> bool:
        """Return whether the topic has failed too recently to be tried again."""
        return topic in self._failed_topics and asyncio.get_running_loop().time() < self._failed_topics[topic].retry_at

    def failure(self, topic: str) -> Failure:
        return self._failed_topics[topic].failure

    def findings(self) -> list[Finding]:
        return [
            Finding(Kind.TOPICS, _describe_failure(topic, entry.failure), topic)
            for topic, entry in self._failed_topics.items()
        ]


def _describe_failure(topic: str, failure: Failure) -> str:
    hint = failure.hint if isinstance(failure, MirrorError) else ""
    return f"topic {topic} is quarantined: {failure}; {hint or _HINT}"
