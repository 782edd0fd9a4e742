"""A fake session for tests of the Kafka admin requests."""

from __future__ import annotations

from typing import Any

from raftmq.common.rpc import AnyMethod
from raftmq.core.metadata.feature_gates import CLUSTER_VERSION
from raftmq.errors import RaftmqError

CLUSTER = """
cluster: test
nodes:
  - {id: 1, host: 127.0.0.1, client_port: 1, peer_port: 2, http_port: 3, data: DATA}
"""


class Calls(list[Any]):
    """The requests that a session has made. It also stands in for the session's dispatcher."""

    cluster_version = CLUSTER_VERSION


class FakeSession:
    """Answers each method with its scripted response, error, or list of them in order."""

    def __init__(self, **answers: Any) -> None:
        self._answers = answers
        self.calls = Calls()

    async def call(self, method: AnyMethod, request: Any, within_ms: int = 0) -> Any:
        self.calls.append(request)
        answer = self._answers[method.path.rpartition("/")[2]]
        answer = answer.pop(0) if isinstance(answer, list) else answer
        if isinstance(answer, RaftmqError):
            raise answer
        return answer

    def authorize(self, method: AnyMethod, request: Any) -> None:
        self.calls.append(request)
