"""Simulated workers that acknowledge messages and publish their output records (results) atomically, in one log entry.

Besides normal use, a worker repeats calls after a success or a lost response, retries with different records, and
acknowledges a batch of messages while it concurrently acknowledges one of them alone. Results are published to the
partition of the messages, so the group receives them as messages, which produce no further results. Every call is
recorded for ``invariants.queues``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from random import Random
from typing import TYPE_CHECKING

from raftmq.client.queues.message import QueueMessage
from raftmq.client.queues.worker import QueueWorker
from raftmq.client.types import Acks, BatchReceipt, NewRecord, RecordReceipt
from raftmq.common.frozen_dataclass import frozen
from raftmq.errors import RaftmqError
from raftmq.node.broker.queues.receive import unpack_token
from raftmq.testing.clients.outcomes import outcome_of
from raftmq.testing.history.history import Outcome, Queue, Settlement
from raftmq.testing.sim.models.client_history import Partition, PublishedResults, Send, partition_name
from raftmq.testing.sim.models.requests import Answer

if TYPE_CHECKING:
    from raftmq.testing.sim.workloads.workload import ClientTask

RESULT = b"result "
"""The prefix of the value of every result."""


@frozen
class ResultPlan:
    """How often a work queue's workers publish an output record (a result) together with an acknowledgement."""

    share: float = 0.0
    """The share of acknowledgements that publish a result, among those of messages that are not results."""
    works: int = 0
    """The number of consecutive messages that share one deduplication key. 0 means that no keys are sent."""


def draw_result_plan(rng: Random) -> ResultPlan:
    """Choose at random how often a work queue's workers publish output records with their acknowledgements. Two queues
    in five do, and half of those do so every time."""
    return ResultPlan(rng.choice((0.0, 0.0, 0.0, 0.5, 1.0)), rng.choice((0, 0, 2)))


@dataclass(slots=True)
class _Attempt:
    """An acknowledge-and-publish request, which is kept so that it can be retried."""

    messages: Sequence[QueueMessage]
    records: list[NewRecord[bytes]]
    keys: list[bytes]
    acks: Acks
    sends: list[Send]
    in_doubt: bool = False
    """Whether an earlier call may have been applied although its response was lost."""


class ResultPublisher:
    """Makes one worker's acknowledge-and-publish calls. ``now`` returns the global virtual time in microseconds."""

    def __init__(self, task: ClientTask, plan: ResultPlan, history: Queue, now: Callable[[], int]) -> None:
        self._task = task
        self._plan = plan
        self._history = history
        self._now = now
        self._sequence_number = 0
        self._last_attempt_by_token: dict[bytes, _Attempt] = {}
        """The latest single-message attempt for each token."""

    def should_publish_result(self, message: QueueMessage) -> bool:
        """Decide at random whether to publish an output record when this message is acknowledged."""
        return not is_result(message.value) and self._task.rng.random() < self._plan.share

    def key(self, message: QueueMessage) -> bytes:
        """Return the idempotency key that is sent with a message's acknowledgement. It is empty if the message is
        itself a published result, or if the run uses no such keys.
        """
        works = 0 if is_result(message.value) else self._plan.works
        return b"work %d" % (message.offset // works) if works else b""

    async def ack_one(self, worker: QueueWorker, message: QueueMessage) -> bool:
        """Acknowledge one message and publish its result.

        Returns False if nothing happened and the message is still held. An earlier request for the message is retried,
        sometimes with different records.
        """
        previous_attempt = self._last_attempt_by_token.get(message.token)
        attempt = (
            self._new_attempt(message)
            if previous_attempt is None or self._task.rng.random() < 0.3
            else previous_attempt
        )
        done = await self._send_attempt(worker, attempt)
        if self._task.rng.random() < (0.02 if self._task.should_stop() else 0.35):
            self._task.oracle.counts["publications repeated"] += 1
            attempt = self._new_attempt(message) if self._task.rng.random() < 0.3 else attempt
            return await self._send_attempt(worker, attempt) or done
        return done

    def _new_attempt(self, message: QueueMessage) -> _Attempt:
        made = self._last_attempt_by_token[message.token] = self._build_attempt([message])
        return made

    async def ack_several(self, worker: QueueWorker, messages: Sequence[QueueMessage]) -> bool:
        """Acknowledge several messages and publish their results atomically. Sometimes a concurrent call does the same
        for the first message alone.

        Returns False if nothing happened, in which case all messages but the first are certainly still held.
        """
        task = self._task
        attempt = self._build_attempt(messages)
        task.oracle.counts["publications of several messages"] += 1
        if task.rng.random() < (0.05 if task.should_stop() else 0.5):
            task.oracle.counts["publications that overlap"] += 1
            both = [attempt, self._new_attempt(messages[0])]
            task.rng.shuffle(both)
            await asyncio.gather(*(self._send_attempt(worker, attempt) for attempt in both))
            return attempt.sends[0].answer is Answer.OK
        return await self._send_attempt(worker, attempt)

    def _build_attempt(self, messages: Sequence[QueueMessage]) -> _Attempt:
        task = self._task
        rng = self._task.rng
        partition = Partition(messages[0].topic, messages[0].partition)
        acks = rng.choice((Acks.ALL, Acks.ALL, Acks.QUORUM))
        values = []
        for _ in range(rng.choice((1, 1, 1, 2))):
            self._sequence_number += 1
            values.append(RESULT + f"{task.name}:{self._sequence_number}".encode())
        sends = [task.oracle.begin_send(value, partition, acks) for value in values]
        for send in sends:
            send.answer = Answer.UNKNOWN  # this stays the outcome if the worker dies
        keys = [self.key(message) for message in messages] if self._plan.works else []
        if len(set(keys)) < len(keys):
            keys = []  # a call with a duplicate key is rejected
        claims = tuple([(unpack_token(message.token).lease, message.offset) for message in messages])
        task.oracle.results.append(PublishedResults(self._history.name, partition, claims, tuple(keys), tuple(values)))
        records = [NewRecord(value, messages[0].key) for value in values]
        return _Attempt(messages, records, keys, acks, sends)

    async def _send_attempt(self, worker: QueueWorker, attempt: _Attempt) -> bool:
        results = tuple([send.value for send in attempt.sends])
        settlements = [make_settlement(message, "ack", self._now(), results) for message in attempt.messages]
        self._history.settlements += settlements
        doubtful = attempt.in_doubt
        attempt.in_doubt = True
        for send in attempt.sends:
            send.answer = Answer.OK if send.answer is Answer.OK else Answer.UNKNOWN
        try:
            answer = await worker.ack_and_publish(
                attempt.messages, attempt.records, processed_keys=attempt.keys, acks=attempt.acks
            )
        except RaftmqError as error:
            attempt.in_doubt = doubtful or outcome_of(error) is Outcome.INFO
            return self._record_rejection(attempt, settlements, error)
        attempt.in_doubt = doubtful and answer.receipt is None
        if answer.receipt is None:
            return self._handle_duplicate(attempt, settlements, answer.already_processed)
        self._record_published(attempt, answer.receipt)
        self._record_settlement_outcome(settlements, Outcome.OK)
        return True

    def _record_settlement_outcome(self, settlements: Sequence[Settlement], outcome: Outcome) -> None:
        for settlement in settlements:
            settlement.returned = self._now()
            settlement.outcome = outcome

    def _record_published(self, attempt: _Attempt, receipt: BatchReceipt) -> None:
        oracle = self._task.oracle
        assert receipt.count == len(attempt.sends), f"{attempt.records}: {receipt}"
        for position, send in enumerate(attempt.sends):
            record_receipt = RecordReceipt(receipt, position)
            if send.answer is Answer.OK:
                assert (record_receipt.offset, record_receipt.duplicate) == (send.offset, True), (
                    f"{send}, then {record_receipt}"
                )
            else:
                oracle.note_send_succeeded(send, record_receipt)
        oracle.counts["publications told"] += 1
        oracle.counts["publications told as duplicates"] += receipt.duplicate

    def _record_rejection(self, attempt: _Attempt, settlements: Sequence[Settlement], error: RaftmqError) -> bool:
        oracle = self._task.oracle
        surely_not = outcome_of(error) is Outcome.FAIL
        oracle.counts[f"publication {error.reason}" + ("" if surely_not else " or not")] += 1
        oracle.counts["publications with other records refused"] += error.field == "records"
        if not (surely_not and attempt.in_doubt):  # otherwise an earlier call may have been applied
            for send in attempt.sends:
                if send.answer is not Answer.OK:
                    oracle.note_send_failed(send, error)
        self._record_settlement_outcome(settlements, outcome_of(error))
        return not surely_not

    def _handle_duplicate(
        self, attempt: _Attempt, settlements: Sequence[Settlement], processed_positions: Sequence[int]
    ) -> bool:
        """Handle a call that published nothing, because other messages had used some of its deduplication keys."""
        self._task.oracle.counts["publications of work done before"] += 1
        for send in attempt.sends:
            assert send.answer is not Answer.OK, (
                f"{send} was acknowledged, but a retry reports that other messages had used its deduplication keys"
            )
            if not attempt.in_doubt:
                send.answer = Answer.FAILED
                send.reason = "done before"
        for position, settlement in enumerate(settlements):
            self._record_settlement_outcome(
                [settlement], Outcome.OK if position in processed_positions else Outcome.FAIL
            )
        return len(processed_positions) == len(settlements)


def make_settlement(message: QueueMessage, kind: str, now: int, results: tuple[bytes, ...] = ()) -> Settlement:
    """Return the history entry for a worker's request to acknowledge, release, retry or dead-letter a message, or to
    extend its lease."""
    partition = Partition(message.topic, message.partition)
    lease = unpack_token(message.token).lease
    return Settlement(kind, partition_name(partition), message.offset, lease, now, results=results)


def is_result(value: bytes | None) -> bool:
    """Whether a record was published together with an acknowledgement."""
    return value is not None and value.startswith(RESULT)
