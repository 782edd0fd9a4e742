"""The progress of the transient AMQP queues in this node's memory."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from raftmq.core.metadata.cross_protocol_queues import AMQP
from raftmq.node.monitoring.queue_progress import BacklogSample, ProgressSummary, QueueProgress
from raftmq.node.monitoring.stuck_queues import add_progress, finalize_queue_state
from raftmq.v1 import monitoring_pb2


class TransientSample(NamedTuple):
    """One sample of a transient queue."""

    topic: str
    """The name to which ACLs apply. A server-generated name is a secret, so it must not be shown."""
    born: int
    """A number that tells the queue from an earlier one of the same name."""
    shown_topic: str
    shown_name: str
    backlog: BacklogSample
    oldest_ms: int


class TransientQueues:
    """Judges transient queues by the same rules as durable ones. The AMQP listener sets `read`."""

    def __init__(self) -> None:
        self.read: Callable[[str], Iterable[TransientSample]] = lambda _topic: ()
        """Samples the queue with a name, or all queues that are not idle if the name is empty."""
        self._progress = QueueProgress[tuple[str, int]]()
        self._samples: dict[tuple[str, int], TransientSample] = {}
        self._acknowledged_per_s: dict[tuple[str, int], float] = {}

    def sample(self, wall_ms: int, seconds: float) -> None:
        before = self._samples
        self._samples = {(sample.topic, sample.born): sample for sample in self.read("")}
        backlogs = {key: sample.backlog for key, sample in self._samples.items()}
        self._progress.add(wall_ms, seconds, backlogs, lambda key: self._samples[key].oldest_ms)
        self._acknowledged_per_s = {
            key: (backlogs[key].acknowledged - before[key].backlog.acknowledged) / seconds
            for key in self._progress.latest
            if key in before
        }

    def stuck_queues(self) -> Iterator[tuple[str, monitoring_pb2.QueueActivity]]:
        """Yield the queues that were stuck at the last sample, each with the name to which ACLs apply."""
        for key, latest in self._progress.latest.items():
            if latest.unattended_ms or latest.state != monitoring_pb2.QUEUE_STATE_HEALTHY:
                row = self._activity_row(self._samples[key])
                if row.state != monitoring_pb2.QUEUE_STATE_HEALTHY:
                    yield key[0], row

    def find_by_name(self, topic: str) -> list[tuple[str, monitoring_pb2.QueueActivity]]:
        """Return the queue with this name, if there is one, in the form of `stuck_queues`."""
        return [(topic, self._activity_row(sample)) for sample in self.read(topic)]

    def _activity_row(self, sample: TransientSample) -> monitoring_pb2.QueueActivity:
        key = sample.topic, sample.born
        row = monitoring_pb2.QueueActivity(
            topic=sample.shown_topic,
            group=AMQP,
            declared_name=sample.shown_name,
            is_transient=True,
            ready=sample.backlog.ready,
            leased=sample.backlog.in_flight,
            acknowledged_per_s=self._acknowledged_per_s.get(key, 0.0),
        )
        row.oldest_age.FromMilliseconds(sample.oldest_ms)
        add_progress(row, self._progress.latest.get(key, ProgressSummary()), 0)
        finalize_queue_state(row)
        return row
