"""Histories as JSON lines: ``Recorder`` writes them, ``load`` reads them.

Every line has ``t``, microseconds since the run began, by a single monotonic clock. Kinds of lines::

    {"f": "client", "client": "producer-1", "idempotent": true}             before a client's first operation
    {"f": "send", "type": "invoke", "op": 7, "client": ..., "partition": "records/0", "values": [12, 13], "due": 40000}
    {"f": "send", "type": "ok", "op": 7, "offset": 40, "epoch": 3, "duplicate": false}
    {"f": "send", "type": "fail" | "info", "op": 7, "error": "NO_LEADER"}
    {"f": "poll", "client": ..., "session": 1, "partition": ..., "offset": 40, "epoch": 3, "values": [12, 13]}
    {"f": "read", "client": ..., "session": 1, "partition": ..., "offset": 40}            where a session begins to read
    {"f": "attempt", "client": ..., "invoked": 1200, "ok": true}           see ``history.ClientAttempt``
    {"f": "latest", "type": "invoke" | "ok" | "fail", "op": 8, "bounds": {"records/0": [start, high_watermark]}}
    {"f": "topic", "type": ..., "op": 9, "action": "create" | "delete" | "list", "topic": ..., "topics": {name: id}}
    {"f": "observe", "node": 1, "leads": {"records/0": [term, high_watermark, group]}}
    {"f": "term", "node": 1, "group": 3, "term": 2}            a node's log shows that it has become a leader
    {"f": "rate", "workload": ..., "process": 0, "planned": 200, "acknowledged": 950, "unsuccessful": 2}    periodic
    {"f": "capacity", "workload": ..., "process": 0, "rate": 9000, "multiple": 0.5, "cpu_share": 0.3}
    {"f": "unconsumed", "partitions": ["load/0"]}              only the final read consumes these
    {"f": "fault", "type": "inject" | "heal", "fault": 2, "name": "kill node 3"}
    {"f": "final", "partition": ..., "offset": 0, "epoch": 1, "values": [...]}    the log after the run, in order
    {"f": "end", "partition": ..., "start": 0, "high_watermark": 812}    the log's bounds, requested after it was read
    {"f": "below", "partition": ..., "offset": 4, "start": 5, "told": "OFFSET_OUT_OF_RANGE"}     a read below the start
    {"f": "replica", "node": 1, "partition": ..., "index": 900, "chain": "9f..", "end": 812, "given": {"0": "5e.."}}
    {"f": "metadata", "node": 1, "pid": 77, "boot": 3, "version": 17, "last": false, "nodes": [1, 2, 3],
     "topics": {"records": [4, 3, [[1, 2, 3], ...]]}}         id, replication factor, and the replicas of each partition
    {"f": "resources", "node": 1, "threads": 30, "files": 70, "memory": 90000000}      before the faults, and at the end
    {"f": "usage", "node": 1, "pid": 77, "threads": 30, "files": 70, "memory": 90000000, "disk": 5000000}    periodic
        Both may have "kinds": {"socket": 40, ".seg": 3, ...}, the files by kind, and ``usage`` may have "tasks".
    {"f": "disks", "used": 20000000, "written": 90000000}      periodic totals of all nodes
    {"f": "machine", "lag": 200, "waited": {"1": 1500}}   microseconds in the last second: see ``MachineLoadSample``
    {"f": "amiss", "message": ..., "late": false}              an error that no operation shows
    {"f": "broken", "message": ...}                            the run was aborted

    {"f": "transaction", "type": "ok" | "fail" | "info", "name": "user-1.1 7", "partitions": ["records/0"],
     "stored": [12, 13], "in_doubt": []}         values of a transaction, each of which also has a ``send`` line

Consumer groups::

    {"f": "owns", "group": "readers", "member": "5f..", "epoch": 4, "partitions": ["records/0"]}   assigned
    {"f": "given", "group": ..., "member": ..., "partition": "records/0", "offset": 7, "next": 12}   offsets 7 to 11
    {"f": "commit", "type": "invoke", "op": 9, "group": ..., "member": ..., "epoch": 4, "offsets": {"records/0": 12},
     "begins": ["records/0"]}                                  partitions in which the group has committed nothing yet
    {"f": "commit", "type": "ok" | "fail" | "info", "op": 9, "refused": {"records/1": "STALE_MEMBER"}, "error": ...}
    {"f": "committed", "type": "invoke" | "ok" | "fail", "op": 10, "group": ..., "offsets": {"records/0": 12}}   read

A partition that is missing in an answer has no committed offset.

Queue groups::

    {"f": "queue", "queue": "workers", "attempts_max": 4, "ordered": false}                     before its first worker
    {"f": "deliver", "queue": ..., "client": "worker-1", "partition": "records/0", "offset": 4, "lease": 17,
     "attempt": 2, "failures": 1, "value": 12, "key": "a 3", "left": 2990000}
    {"f": "verdict", "type": "invoke", "op": 9, "queue": ..., "client": ..., "partition": ..., "offset": 4, "lease": 17,
     "verdict": "ack" | "release" | "retry" | "park" | "extend", "results": [13]}
    {"f": "verdict", "type": "ok" | "fail" | "info", "op": 9, "error": "LEASE_EXPIRED", "at_end": false, "left": ...}
    {"f": "queue-left", "queue": ..., "partition": ..., "offset": 4, "state": "parked", "value": 12, "attempts": 4,
     "failures": 4, "reason": "TOO_MANY_FAILURES"}         each message that is not done at the end
    {"f": "queue-counts", "queue": ..., "partition": ..., "ready": 0, ...}          the counts that the group reports

``left``: how many microseconds the worker's lease of the message still lasts, by the worker's clock. A delivery token
consists of the partition, the message's offset and the number of the lease; lease numbers rise within a partition.
``results``: values of records to be published atomically with the acknowledgement; each also has a ``send`` line.
A ``queue`` line may say ``"expiry_fails": false``, and ``"by_value": true``: its workers do not see offsets, and write
a message's value for its ``offset``. ``attempts_max`` 0 is no limit. For ``late_acks``, ``key_runs`` and
``attempts_repeat``, see ``history.Queue``. An ``extend`` with ``alone`` requests that many microseconds for this
message only.

Retention, backups and mirrors::

    {"f": "bulk-limit", "records": 680}                        how many records each partition of the bulk topic retains
    {"f": "bulk", "partition": "bulk/0", "offset": 4, "value": 16}      acknowledged; these values are numbered apart
    {"f": "steady"}                                            the retained data has reached its final size
    {"f": "storage", "filled_bytes": 70000000, "bucket": "s3", "tiered_bytes": [9000, 40000000], "restore_points": 20}
    {"f": "storage", "joined_late": true}                      the storage features joined after the last upgrade
    {"f": "contents", "cluster": "source" | "restored" | "standby", "state": {"the offset of group ...": 12},
     "logs": {"bulk/0": {"start": 4, "end": 5, "runs": [[4, [16]]]}}}      each run's first offset and its values

The user's own application::

    {"f": "progress", "source": "queue orders/billing", "done": 40, "backlog": 2, ...}   see ``history.ProgressSample``
    {"f": "output", "process": "worker.1", "text": "billed order 7"}
    {"f": "process", "process": "worker.1", "event": "crashed", "status": 1, "output": [...]}
    {"f": "consumers", "source": "queue orders/billing", "processes": ["worker.1"]}
    {"f": "drained", "complete": true}                         the end of the wait for the backlog
    {"f": "life", "title": "...", "steps": [[1200, "delivered"], ...]}                   see ``history.MessageTimeline``

A value is a number that is used only once in the whole run; -1 stands for a record that no workload wrote. ``ok`` means
certainly done, ``fail`` certainly not done, ``info`` that the outcome is unknown. ``due``, for scheduled records: the
time from which queues may deliver them. A ``client`` line with ``"at_least_once": true`` allows duplicate records.
Its ``writer`` is the name under which the waits for its sends are judged.
"""

from __future__ import annotations

import heapq
import json
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from types import TracebackType
from typing import Any, Self, TextIO

from raftmq.testing.history.history import (
    NEVER,
    CapacityMeasurement,
    ClientAttempt,
    ClusterContents,
    Commit,
    Delivery,
    DiskUsageSample,
    FaultWindow,
    FinalLog,
    Group,
    History,
    LeadershipObservation,
    LeftoverMessage,
    MachineLoadSample,
    MessageTimeline,
    NodeUsageSample,
    OffsetBoundsResponse,
    OffsetSpan,
    Outcome,
    OutputLine,
    PartitionOwnership,
    ProcessEvent,
    ProgressSample,
    Queue,
    RateSample,
    Read,
    ReadBelowLogStart,
    ReplicaFingerprint,
    ReportedMetadata,
    ResourceMeasurement,
    Settlement,
    Term,
    Throughput,
    TopicLayout,
    TopicOperation,
    Transaction,
)


class Recorder:
    """Writes a history to a file. Only one event loop may write. If a run is aborted, only the last block is lost."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file: TextIO | None = None
        self._buffering = 1 << 16
        self.began_ns = time.monotonic_ns()
        """When the run began, in nanoseconds of the monotonic clock, which all processes of a machine share."""
        self._next_op = 0
        self._next_value = 0
        self.counts: Counter[str] = Counter()
        """The numbers of finished operations by kind and outcome. Sends and polls count their records."""
        self._batch_sizes: dict[int, int] = {}
        self.errors: Counter[str] = Counter()

    def begin(self) -> None:
        """Restart the run's time from 0. Must be called before the first write."""
        self.began_ns = time.monotonic_ns()

    @classmethod
    def for_worker(cls, path: Path, began_ns: int, first: int, *, may_be_killed: bool = True) -> Self:
        """Create a recorder for another process of the run, whose operation numbers and values are above `first`.

        If a fault may kill the process, the recorder writes each line at once.
        """
        recorder = cls(path)
        recorder.began_ns = began_ns
        if may_be_killed:
            recorder._buffering = 1
        recorder._next_op = recorder._next_value = first
        return recorder

    def __enter__(self) -> Self:
        self._file = self._path.open("w", encoding="utf-8", buffering=self._buffering)
        return self

    def __exit__(
        self, _type: type[BaseException] | None, _error: BaseException | None, _traceback: TracebackType | None
    ) -> None:
        assert self._file is not None
        self._file.close()
        self._file = None

    @property
    def now_us(self) -> int:
        """Microseconds since the run began."""
        return (time.monotonic_ns() - self.began_ns) // 1000

    def new_value(self) -> int:
        self._next_value += 1
        return self._next_value

    def record_invocation(self, f: str, **fields: object) -> int:
        """Record the start of an operation, and return its number."""
        self._next_op += 1
        if isinstance(values := fields.get("values"), list) and len(values) > 1:
            self._batch_sizes[self._next_op] = len(values)
        self.write(f, type="invoke", op=self._next_op, **fields)
        return self._next_op

    def settle(self, f: str, op: int, outcome: str, **fields: object) -> None:
        """Record an operation's outcome: ``ok``, ``fail``, or ``info`` if it is unknown."""
        self.counts[f"{f} {outcome}"] += self._batch_sizes.pop(op, 1)
        if "error" in fields:
            self.errors[str(fields["error"])] += 1
        self.write(f, type=outcome, op=op, **fields)

    def write(self, f: str, **fields: object) -> None:
        """Append an event to the history. `fields` may contain its time, ``t``.

        Events after the end of the run are dropped, because late responses may still arrive.
        """
        if self._file is not None:
            self._file.write(json.dumps({"t": self.now_us, "f": f, **fields}, separators=(",", ":")) + "\n")


def worker_history_path(path: Path, name: str) -> Path:
    """Return the file to which the separate process `name` writes its part of the history at `path`."""
    return path.with_name(f"{path.stem}-{name}{path.suffix}")


def load(path: Path) -> History:
    """Read a history, with the parts that other processes wrote (`worker_history_path`). An incomplete last line is
    ignored.

    Raises OSError, and ValueError, which names the line.
    """
    reader = Reader()
    parts = [_read_events(part) for part in (path, *sorted(path.parent.glob(worker_history_path(path, "*").name)))]
    for where, number, event in heapq.merge(*parts, key=lambda event: event[2]["t"]) if parts[1:] else parts[0]:
        try:
            reader.read_event(event)
        except (ValueError, KeyError, TypeError) as error:
            raise _invalid_event_error(where, number, error) from error
    return reader.finish()


def _read_events(path: Path) -> Iterator[tuple[Path, int, Mapping[str, Any]]]:
    """Yield every event of a file in the order of time, with the file and the line number."""
    with path.open(encoding="utf-8") as file:
        for number, line in enumerate(file, 1):
            if not line.endswith("\n"):
                break
            try:
                yield path, number, json.loads(line)
            except ValueError as error:
                raise _invalid_event_error(path, number, error) from error


def _invalid_event_error(path: Path, number: int, error: Exception) -> ValueError:
    return ValueError(f"{path}, line {number} is not a valid event: {error!r}")


def history_from_events(lines: Sequence[Mapping[str, Any]]) -> History:
    """Make a history from events, as `load` does from a file. Tests of the properties use this."""
    reader = Reader()
    for line in lines:
        reader.read_event(line)
    return reader.finish()


class Reader:
    """Builds a history from events."""

    def __init__(self) -> None:
        self.history = History()
        self._pending_send_rows: dict[int, range] = {}
        """The rows of each send operation that has not returned yet."""
        self._bounds_request_times: dict[int, int] = {}
        self._pending_topic_operations: dict[int, TopicOperation] = {}
        self._window_index_by_fault: dict[int, int] = {}
        queues = _QueueReader(self.history.queues)
        groups = _GroupReader(self.history.groups)
        self._queues = queues
        self._take = {
            "client": self._read_client,
            "attempt": self._add_attempt,
            "send": self._read_send,
            "poll": self._read_poll,
            "latest": self._read_latest_bounds,
            "topic": self._read_topic,
            "observe": self._read_leadership_observation,
            "term": self._read_term,
            "rate": self._read_rate,
            "capacity": self._read_capacity,
            "unconsumed": self._read_unconsumed,
            "fault": self._read_fault,
            "final": self._read_final_records,
            "end": self._read_final_log_bounds,
            "replica": self._read_replica,
            "amiss": self._read_problem,
            "metadata": self._read_metadata,
            "resources": self._read_resources,
            "usage": self._read_usage,
            "disks": self._read_disks,
            "bulk-limit": self._read_bulk_limit,
            "bulk": self._read_bulk_ack,
            "steady": self._read_steady_state_time,
            "storage": self._read_storage,
            "contents": self._read_cluster_contents,
            "machine": self._read_machine_load,
            "below": self._read_below_log_start,
            "broken": self._read_broken,
            "read": self._read_consumer_position,
            "transaction": self._read_transaction,
            "progress": self._read_progress,
            "output": self._read_output,
            "process": self._read_process,
            "consumers": self._read_consumers,
            "drained": self._read_drained,
            "life": self._read_message_timeline,
            "queue": queues.queue,
            "deliver": queues.deliver,
            "verdict": queues.read_settlement,
            "queue-left": queues.read_leftover_message,
            "queue-counts": queues.read_counts,
            "owns": groups.read_ownership,
            "given": groups.read_delivered_span,
            "commit": groups.commit,
            "committed": groups.read_offset_fetch,
        }

    def read_event(self, event: Mapping[str, Any]) -> None:
        history = self.history
        history.events += 1
        history.end = max(history.end, event["t"])
        take = self._take.get(event["f"])
        if take is not None:  # a later version may write kinds of lines that this version does not know
            take(event)

    def finish(self) -> History:
        """Finish and return the history, once all events are read."""
        self._queues.resolve_offsets(self.history)
        return self.history

    def _read_client(self, event: Mapping[str, Any]) -> None:
        client = self.history.clients.number_for(event["client"])
        if event.get("idempotent"):
            self.history.idempotent.add(client)
        if event.get("at_least_once"):
            self.history.at_least_once.add(client)
        if "producer" in event:
            self.history.fences[client] = (event["producer"], event["epoch"])
        if event.get("writer"):
            self.history.writers[client] = event["writer"]

    def _add_attempt(self, event: Mapping[str, Any]) -> None:
        self.history.attempts.setdefault(event["client"], []).append(
            ClientAttempt(event["invoked"], event["t"], event["ok"])
        )

    def _read_send(self, event: Mapping[str, Any]) -> None:
        sends = self.history.sends
        if event["type"] == "invoke":
            values = event["values"]
            count = len(values)
            first = len(sends)
            for column, number in (
                (sends.op, event["op"]),
                (sends.client, self.history.clients.number_for(event["client"])),
                (sends.partition, self.history.partitions.number_for(event["partition"])),
                (sends.invoked, event["t"]),
                (sends.returned, NEVER),
                (sends.outcome, Outcome.INFO),
                (sends.offset, -1),
                (sends.epoch, -1),
            ):
                column.extend([number] * count)
            sends.value.extend(values)
            if "due" in event:
                self.history.due.update(dict.fromkeys(values, event["due"]))
            self._pending_send_rows[event["op"]] = range(first, first + count)
            self.history.events += count - 1
            return
        outcome = Outcome[event["type"].upper()]
        offset = event.get("offset", -1)
        for position, row in enumerate(self._pending_send_rows.pop(event["op"])):
            sends.returned[row] = event["t"]
            sends.outcome[row] = outcome
            sends.epoch[row] = event.get("epoch", -1)
            if offset is not None and offset >= 0:
                sends.offset[row] = offset + position

    def _read_poll(self, event: Mapping[str, Any]) -> None:
        polls = self.history.polls
        values = event["values"]
        count = len(values)
        reader = self.history.readers.number_for(f"{event['client']} session {event['session']}")
        polls.reader.extend([reader] * count)
        polls.partition.extend([self.history.partitions.number_for(event["partition"])] * count)
        polls.time.extend([event["t"]] * count)
        polls.offset.extend(range(event["offset"], event["offset"] + count))
        polls.value.extend(values)
        polls.epoch.extend([event["epoch"]] * count)
        self.history.events += count - 1

    def _read_consumer_position(self, event: Mapping[str, Any]) -> None:
        reader = self.history.readers.number_for(f"{event['client']} session {event['session']}")
        self.history.positions[reader, self.history.partitions.number_for(event["partition"])] = event["offset"]

    def _read_final_records(self, event: Mapping[str, Any]) -> None:
        log = self.history.final_log_of(event["partition"])
        values = event["values"]
        log.offset.extend(range(event["offset"], event["offset"] + len(values)))
        log.value.extend(values)
        log.epoch.extend([event["epoch"]] * len(values))
        self.history.events += len(values) - 1

    def _read_final_log_bounds(self, event: Mapping[str, Any]) -> None:
        log = self.history.final_log_of(event["partition"])
        log.start, log.high_watermark = event["start"], event["high_watermark"]

    def _read_latest_bounds(self, event: Mapping[str, Any]) -> None:
        if event["type"] == "invoke":
            self._bounds_request_times[event["op"]] = event["t"]
            return
        invoked = self._bounds_request_times.pop(event["op"])
        for name, (start, high_watermark) in event.get("bounds", {}).items():
            partition = self.history.partitions.number_for(name)
            self.history.latest.append(OffsetBoundsResponse(invoked, event["t"], partition, start, high_watermark))

    def _read_topic(self, event: Mapping[str, Any]) -> None:
        if event["type"] == "invoke":
            operation = TopicOperation(event["action"], event.get("topic", ""), event["t"])
            self._pending_topic_operations[event["op"]] = operation
            self.history.topics.append(operation)
            return
        operation = self._pending_topic_operations.pop(event["op"])
        operation.returned, operation.outcome = event["t"], Outcome[event["type"].upper()]
        operation.topics, operation.error = event.get("topics", {}), event.get("error", "")

    def _read_leadership_observation(self, event: Mapping[str, Any]) -> None:
        self.history.observations.append(LeadershipObservation(event["t"], event["node"], event["leads"]))

    def _read_term(self, event: Mapping[str, Any]) -> None:
        self.history.terms.append(Term(event["t"], event["group"], event["term"]))

    def _throughput_for_process(self, event: Mapping[str, Any]) -> Throughput:
        return self.history.throughput.setdefault(event["workload"], {}).setdefault(event["process"], Throughput())

    def _read_rate(self, event: Mapping[str, Any]) -> None:
        sample = RateSample(event["t"], event["planned"], event["acknowledged"], event["unsuccessful"])
        self._throughput_for_process(event).samples.append(sample)

    def _read_capacity(self, event: Mapping[str, Any]) -> None:
        capacity = CapacityMeasurement(event["t"], event["rate"], event["multiple"], event["cpu_share"])
        self._throughput_for_process(event).capacities.append(capacity)

    def _read_unconsumed(self, event: Mapping[str, Any]) -> None:
        self.history.unconsumed.update(map(self.history.partitions.number_for, event["partitions"]))

    def _read_fault(self, event: Mapping[str, Any]) -> None:
        windows = self.history.windows
        if event["type"] == "inject":
            self._window_index_by_fault[event["fault"]] = len(windows)
            windows.append(FaultWindow(event["name"], event["t"], NEVER))
        else:
            index = self._window_index_by_fault.pop(event["fault"])
            # The name at the end of a fault also contains the affected nodes.
            windows[index] = windows[index]._replace(healed=event["t"], name=event.get("name", windows[index].name))

    def _read_problem(self, event: Mapping[str, Any]) -> None:
        (self.history.late if event.get("late") else self.history.amiss).append(event["message"])

    def _read_transaction(self, event: Mapping[str, Any]) -> None:
        outcome = Outcome[event["type"].upper()]
        transaction = Transaction(event["name"], outcome, event["stored"], event["in_doubt"])
        self.history.transactions.append(transaction)
        self.history.sparse.update(map(self.history.partitions.number_for, event["partitions"]))

    def _read_progress(self, event: Mapping[str, Any]) -> None:
        counts = [event.get(name, 0) for name in ProgressSample._fields[1:]]
        self.history.progress.setdefault(event["source"], []).append(ProgressSample(event["t"], *counts))

    def _read_output(self, event: Mapping[str, Any]) -> None:
        self.history.output.append(OutputLine(event["t"], event["process"], event["text"]))

    def _read_process(self, event: Mapping[str, Any]) -> None:
        result = event.get("status", 0), event.get("output", ())
        self.history.process_events.append(ProcessEvent(event["t"], event["process"], event["event"], *result))

    def _read_message_timeline(self, event: Mapping[str, Any]) -> None:
        self.history.life = MessageTimeline(event["title"], [(time, text) for time, text in event["steps"]])

    def _read_consumers(self, event: Mapping[str, Any]) -> None:
        self.history.consumers[event["source"]] = frozenset(event["processes"])

    def _read_drained(self, event: Mapping[str, Any]) -> None:
        self.history.is_drained = event["complete"]

    def _read_broken(self, event: Mapping[str, Any]) -> None:
        self.history.broken.append(event["message"])

    def _read_metadata(self, event: Mapping[str, Any]) -> None:
        topics = {
            name: TopicLayout(identity, factor, tuple(tuple(replicas) for replicas in partitions))
            for name, (identity, factor, partitions) in event["topics"].items()
        }
        fields = event["t"], event["node"], event["pid"], event["boot"], event["version"], tuple(event["nodes"])
        self.history.metadata.append(ReportedMetadata(*fields, topics, event["last"]))

    def _read_resources(self, event: Mapping[str, Any]) -> None:
        sample = ResourceMeasurement(
            event["node"], event["threads"], event["files"], event["memory"], event.get("kinds")
        )
        self.history.resources.append(sample)

    def _read_usage(self, event: Mapping[str, Any]) -> None:
        sample = NodeUsageSample(
            event["t"], event["threads"], event["files"], event["memory"], event["disk"], event.get("tasks")
        )
        self.history.usage.setdefault((event["node"], event["pid"]), []).append(sample)

    def _read_disks(self, event: Mapping[str, Any]) -> None:
        self.history.disks.append(DiskUsageSample(event["t"], event["used"], event["written"]))

    def _read_bulk_limit(self, event: Mapping[str, Any]) -> None:
        self.history.bulk.retained = event["records"]

    def _read_bulk_ack(self, event: Mapping[str, Any]) -> None:
        self.history.bulk.acknowledged.setdefault(event["partition"], []).append((event["offset"], event["value"]))
        self.history.bulk.times.append(event["t"])

    def _read_steady_state_time(self, event: Mapping[str, Any]) -> None:
        self.history.bulk.steady_at = event["t"]

    def _read_storage(self, event: Mapping[str, Any]) -> None:
        self.history.storage |= {name: value for name, value in event.items() if name not in ("t", "f")}

    def _read_cluster_contents(self, event: Mapping[str, Any]) -> None:
        logs = {}
        for name, read in event["logs"].items():
            log = logs[name] = FinalLog(read["start"], read["end"])
            # Earlier versions wrote "rows", with one offset and value for each record.
            for offset, values in read["runs"] if "runs" in read else [(at, [value]) for at, value in read["rows"]]:
                log.offset.extend(range(offset, offset + len(values)))
                log.value.extend(values)
                log.epoch.extend([0] * len(values))
        self.history.contents[event["cluster"]] = ClusterContents(logs, event["state"])

    def _read_machine_load(self, event: Mapping[str, Any]) -> None:
        self.history.strain.append(
            MachineLoadSample(event["t"], event["lag"], max(event["waited"].values(), default=0))
        )

    def _read_below_log_start(self, event: Mapping[str, Any]) -> None:
        self.history.below.append(ReadBelowLogStart(event["partition"], event["offset"], event["start"], event["told"]))

    def _read_replica(self, event: Mapping[str, Any]) -> None:
        given = event.get("given")
        fingerprints = None if given is None else {int(first): digest for first, digest in given.items()}
        self.history.replicas.append(
            ReplicaFingerprint(
                event["node"], event["partition"], event["index"], event["chain"], event["end"], fingerprints
            )
        )


class _QueueReader:
    """Parses the work queue events of a history file."""

    def __init__(self, queues: dict[str, Queue]) -> None:
        self._queues = queues
        self._pending_settlements: dict[int, Settlement] = {}
        self._queues_without_offsets: list[Queue] = []

    def queue(self, event: Mapping[str, Any]) -> None:
        queue = self._queues[event["queue"]] = Queue(
            event["queue"],
            event["attempts_max"],
            event["ordered"],
            expiry_fails=event.get("expiry_fails", True),
            late_acks=event.get("late_acks", False),
            key_runs=event.get("key_runs", False),
            attempts_repeat=event.get("attempts_repeat", False),
        )
        if event.get("by_value"):
            self._queues_without_offsets.append(queue)

    def resolve_offsets(self, history: History) -> None:
        """Look up the offsets of messages that workers identified only by value, in the log read at the end of the run.

        A message that is not in the log gets a unique negative offset. Workers cannot tell the copies of a duplicated
        record apart, so an acknowledgement of one counts for each, with an unknown outcome.
        """
        offsets: dict[int, int] = {}
        copies: dict[int, list[int]] = {}
        for log in history.final.values() if self._queues_without_offsets else ():
            for offset, value, _ in log.rows():
                if offsets.setdefault(value, offset) != offset and history.may_be_duplicated(value):
                    copies.setdefault(value, [offsets[value]]).append(offset)
        for queue in self._queues_without_offsets:
            queue.deliveries = [
                delivery._replace(offset=offsets.get(delivery.offset, -2 - delivery.offset))
                for delivery in queue.deliveries
                if delivery.offset not in copies
            ]
            ambiguous = [settlement for settlement in queue.settlements if settlement.offset in copies]
            queue.settlements = [settlement for settlement in queue.settlements if settlement.offset not in copies]
            for settlement in queue.settlements:
                settlement.offset = offsets.get(settlement.offset, -2 - settlement.offset)
            queue.settlements += [
                replace(settlement, offset=offset, outcome=Outcome.INFO)
                for settlement in ambiguous
                for offset in copies[settlement.offset]
            ]

    def deliver(self, event: Mapping[str, Any]) -> None:
        self._queues[event["queue"]].deliveries.append(
            Delivery(
                event["t"],
                event["client"],
                event["partition"],
                event["offset"],
                event["lease"],
                event["attempt"],
                event["failures"],
                event["value"],
                event["key"],
                event["t"] + event["left"],
            )
        )

    def read_settlement(self, event: Mapping[str, Any]) -> None:
        if event["type"] == "invoke":
            settlement = Settlement(
                event["verdict"],
                event["partition"],
                event["offset"],
                event["lease"],
                event["t"],
                results=tuple(event.get("results", ())),
                alone_us=event.get("alone"),
            )
            self._pending_settlements[event["op"]] = settlement
            self._queues[event["queue"]].settlements.append(settlement)
            return
        settlement = self._pending_settlements.pop(event["op"])
        settlement.returned, settlement.outcome = event["t"], Outcome[event["type"].upper()]
        settlement.at_end = event.get("at_end", False)
        if left := event.get("left", 0):  # with 0, the answer may be old: the worker may have been paused
            settlement.until = event["t"] + left

    def read_leftover_message(self, event: Mapping[str, Any]) -> None:
        left = LeftoverMessage(
            event["partition"],
            event["offset"],
            event["state"],
            event["value"],
            event["attempts"],
            event["failures"],
            event["reason"],
        )
        self._queues[event["queue"]].left[left.partition, left.offset] = left

    def read_counts(self, event: Mapping[str, Any]) -> None:
        counts = {name: number for name, number in event.items() if isinstance(number, int)}
        self._queues[event["queue"]].counts[event["partition"]] = counts


class _GroupReader:
    """Parses the consumer group events of a history file."""

    def __init__(self, groups: dict[str, Group]) -> None:
        self._groups = groups
        self._pending_commits: dict[int, dict[str, Commit]] = {}
        self._offset_fetch_times: dict[int, int] = {}

    def _get_or_create_group(self, event: Mapping[str, Any]) -> Group:
        name = event["group"]
        return self._groups.setdefault(name, Group(name))

    def read_ownership(self, event: Mapping[str, Any]) -> None:
        owned = self._get_or_create_group(event).owned
        owned += [PartitionOwnership(event["t"], event["member"], event["epoch"], name) for name in event["partitions"]]

    def read_delivered_span(self, event: Mapping[str, Any]) -> None:
        group = self._get_or_create_group(event)
        records = event["offset"], event["next"], event.get("timely", True)
        group.given.append(OffsetSpan(event["t"], event["member"], event["partition"], *records))
        group.processed.append(group.given[-1])

    def commit(self, event: Mapping[str, Any]) -> None:
        if event["type"] == "invoke":
            made = {
                name: Commit(
                    event["member"],
                    event["epoch"],
                    name,
                    offset,
                    event["t"],
                    begins=name in event["begins"] if "begins" in event else None,
                )
                for name, offset in event["offsets"].items()
            }
            self._pending_commits[event["op"]] = made
            self._get_or_create_group(event).commits += made.values()
            return
        refused = event.get("refused", {})
        for name, commit in self._pending_commits.pop(event["op"]).items():
            commit.returned = event["t"]
            commit.outcome = Outcome.FAIL if name in refused else Outcome[event["type"].upper()]

    def read_offset_fetch(self, event: Mapping[str, Any]) -> None:
        if event["type"] == "invoke":
            self._offset_fetch_times[event["op"]] = event["t"]
            return
        invoked = self._offset_fetch_times.pop(event["op"])
        if event["type"] == "ok":
            self._get_or_create_group(event).reads.append(Read(invoked, event["t"], event["offsets"]))
