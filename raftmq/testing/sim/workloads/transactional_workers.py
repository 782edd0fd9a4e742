"""Transactional clients that also acknowledge queue messages and commit a consumer group offset in their transactions.

``invariants.transactions`` checks the outcome. Each transaction writes a record first, which shows at the end of the
run whether a transaction with an unknown outcome was committed. The queue is on the same topic, so its messages also
come from transactions.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from raftmq.client.admin.queues import QueueSettings
from raftmq.common import rpc_methods
from raftmq.common.rpc import AnyMethod
from raftmq.errors import RaftmqError
from raftmq.testing.sim.models.client_history import ClientTransaction, Partition
from raftmq.testing.sim.scenarios.transaction_scenario import BILLING, ORDERS
from raftmq.testing.sim.workloads.transactional_producers import User
from raftmq.testing.sim.workloads.workload import retry_until_done
from raftmq.v1 import groups_pb2, queue_pb2, transactions_pb2, types_pb2

if TYPE_CHECKING:
    from raftmq.client.client import Client

WORK_MS = 20
"""The average time for which a transaction stays open after its work is done."""


async def create_queue(client: Client, lease_ms: int) -> None:
    """Create the queue, retrying until it succeeds. Its messages get 1,000 attempts, with a first backoff of 1 ms."""
    settings = QueueSettings(lease_ms=lease_ms, attempts_max=1_000, backoff_first_ms=1)
    await retry_until_done(client.__aenter__)
    await retry_until_done(lambda: client.queues.set_group(ORDERS, BILLING, settings))
    await client.close()


class TransactionalWorker(User):
    """A transactional client that also acknowledges messages and commits an offset in most of its transactions."""

    async def _add_other_work(
        self, unit: ClientTransaction, transaction: types_pb2.Transaction, within: list[int]
    ) -> None:
        if not any(receipt is not None for _, receipt in unit.sends):
            return
        if self._rng.random() < 0.7:
            await self._commit_offset(unit, transaction)
        if self._rng.random() < 0.7:
            await self._acknowledge(unit, transaction, self._rng.choice(within))
        await asyncio.sleep(self._rng.expovariate(1.0) * WORK_MS / 1000)

    async def _acknowledge(self, unit: ClientTransaction, transaction: types_pb2.Transaction, partition: int) -> None:
        """Acknowledge the messages that are available now.

        Some clients then release them, as an application does on shutdown. The release has no effect, because the
        transaction decides their outcome.
        """
        messages = await self._receive(partition)
        if not messages:
            return
        if self.life.keeps_epoch and partition not in self._enlisted_partitions:
            await self._enlist_partition(transaction, partition)
        places = [(Partition(ORDERS, partition), message.offset) for message in messages]
        unit.acknowledged.update(dict.fromkeys(places, False))
        tokens = [message.token for message in messages]
        request = queue_pb2.AckRequest(topic=ORDERS, group=BILLING, tokens=tokens, transaction=transaction)
        self._remember_for_replay(rpc_methods.ACK, request)
        answer = await self._call_any_node(rpc_methods.ACK, request)
        failed = {failure.position for failure in answer.failures}
        unit.acknowledged.update((place, True) for position, place in enumerate(places) if position not in failed)
        if self._rng.random() < self._plan.repeats:
            release = queue_pb2.ReleaseRequest(topic=ORDERS, group=BILLING, tokens=tokens)
            await self._try_call(rpc_methods.RELEASE, release)

    async def _receive(self, partition: int) -> list[queue_pb2.QueueMessage]:
        """Receive messages. Some clients hold them for so long that they are delivered to another client."""
        request = queue_pb2.ReceiveRequest(topic=ORDERS, group=BILLING, partition=partition, max_messages=2)
        answer = await self._try_call(rpc_methods.RECEIVE, request)
        if answer is None:
            return []
        if answer.messages and self._rng.random() < 0.1:
            await asyncio.sleep(self._plan.lease_ms * self._rng.uniform(0.5, 1.5) / 1000)
        return list(answer.messages)

    async def _try_call(self, method: AnyMethod, request: Any) -> Any:
        """Make one attempt at a call outside the transaction. Returns None on any failure."""
        node = self._rng.choice(self._channels)
        try:
            return await node.call(method, request, timeout_ms=self._plan.timeout_ms)
        except RaftmqError:
            return None

    async def _commit_offset(self, unit: ClientTransaction, transaction: types_pb2.Transaction) -> None:
        """Commit an offset in the transaction.

        Each id has its own consumer group, and each transaction a unique offset.
        """
        group = self.life.id
        if self.life.keeps_epoch:
            enlist = transactions_pb2.EnlistRequest(transaction=transaction, groups=[group])
            enlist.transaction.enlisted = False
            await self._call_any_node(rpc_methods.ENLIST, enlist)
        offset = self._history.new_offset()
        unit.offsets[offset] = False
        request = groups_pb2.CommitOffsetsRequest(group=group, transaction=transaction)
        request.offsets.add(topic=ORDERS, partition=0, offset=offset)
        self._remember_for_replay(rpc_methods.COMMIT_OFFSETS, request)
        await self._call_any_node(rpc_methods.COMMIT_OFFSETS, request)
        unit.offsets[offset] = True
