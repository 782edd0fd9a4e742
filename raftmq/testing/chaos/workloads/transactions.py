"""The transaction workload: producers that commit, sometimes abort, and resume under the same id after a failure."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from dataclasses import dataclass

from raftmq.client import Client, RecordReceipt, Transaction
from raftmq.errors import FencedProducer, RaftmqError
from raftmq.testing.chaos.experiment import Transactions
from raftmq.testing.chaos.workloads.shared_state import LoadContext, encode, outcome_name
from raftmq.testing.clients.outcomes import reason_of
from raftmq.testing.clients.producer import Abort

TIMEOUT_MS = 10_000
"""The transaction timeout, after which the cluster aborts an open transaction."""
GIVEN_UP = "given up"
"""The error of the records in a transaction that was aborted on purpose."""


def producer_name(number: int, position: int) -> str:
    return f"user-{number + 1}.{position + 1}"


@dataclass(slots=True)
class SentRecord:
    """A record of a transaction, which appears in the history as a separate send."""

    op: int
    value: int
    receipt: asyncio.Future[RecordReceipt]

    @property
    def is_stored(self) -> bool:
        return self.receipt.done() and not self.receipt.cancelled() and self.receipt.exception() is None


@dataclass
class TransactionLoop:
    plan: Transactions
    load: LoadContext
    name: str
    """The producer's name, which is also its transactional id."""
    rng: random.Random
    number: int = 0

    async def run(self) -> None:
        plan = self.plan
        for name in self.load.producer_names(self.name, aborts=True):
            try:
                async with self.load.client() as client:
                    async for count in self.load.batches_due(plan.rate / plan.users, plan.records):
                        for _ in range(count):
                            if self.load.stopping.is_set():
                                break
                            await self._run_transaction(client, name)
            except RaftmqError as error:
                await self.load.record_client_death(name, error)

    async def _run_transaction(self, client: Client, name: str) -> None:
        """Run one transaction. Raises the errors that are fatal to the producer."""
        self.number += 1
        sent: list[SentRecord] = []
        is_given_up = self.rng.random() < self.plan.given_up
        outcome = "info"
        reason = "CANCELLED"
        try:
            with self.load.attempt(self.name), suppress(Abort):
                async with client.transaction(self.name, timeout_ms=TIMEOUT_MS) as transaction:
                    for _ in range(self.plan.records):
                        await self._send(transaction, name, sent)
                    if is_given_up:
                        raise Abort
            outcome = "fail" if is_given_up else "ok"
            reason = GIVEN_UP if is_given_up else ""
        except RaftmqError as error:
            outcome, reason = outcome_name(error), reason_of(error)
            if isinstance(error, FencedProducer):
                raise
        finally:
            self._record_outcome(sent, outcome, reason)

    async def _send(self, transaction: Transaction, name: str, sent: list[SentRecord]) -> None:
        load = self.load
        value = self.load.recorder.new_value()
        partition = self.rng.randrange(load.partitions)
        op = load.recorder.record_invocation(
            "send", client=name, partition=load.partition_name(partition), values=[value]
        )
        sent.append(SentRecord(op, value, asyncio.get_running_loop().create_future()))
        sent[-1].receipt = await transaction.send(load.topic, encode(value, self.plan.value_bytes), partition=partition)

    def _record_outcome(self, sent: list[SentRecord], outcome: str, reason: str) -> None:
        """Record the outcome of the transaction, which is also that of its records."""
        recorder = self.load.recorder
        load = self.load
        for send in sent:
            if outcome == "ok":
                receipt = send.receipt.result()
                offset = -1 if receipt.offset is None else receipt.offset
                recorder.settle("send", send.op, "ok", offset=offset, epoch=receipt.batch.leader_epoch)
            else:
                recorder.settle("send", send.op, outcome, error=reason)
        recorder.write(
            "transaction",
            type=outcome,
            name=f"{self.name} {self.number}",
            partitions=[load.partition_name(partition) for partition in range(load.partitions)],
            stored=[send.value for send in sent if send.is_stored],
            in_doubt=[send.value for send in sent if not send.is_stored],
        )
