"""The Transactions service, and the client through which partition leaders and group coordinators call it.

A partition or consumer group must be enlisted with the transaction's coordinator before it accepts any write of that
transaction.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial

from raftmq.common import rpc_methods
from raftmq.common.auth.principals import NODE
from raftmq.common.ids import CONTROLLER_GROUP, GroupId, ProducerId
from raftmq.core.consumer_groups.types import TopicPartition
from raftmq.core.metadata.topics import GROUPS_TOPIC, TRANSACTIONS_TOPIC
from raftmq.core.records.batch import partition_for_key
from raftmq.core.transactions.transaction import GROUPS_MAX, PARTS_MAX, State, Transaction
from raftmq.errors import InvalidArgument, NotReady, UnknownTopic, UnknownTransaction
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.fan_out import Answers, all_responses_or_raise, is_error
from raftmq.node.broker.dispatch.method_table import FanOut, LeaderTarget, MethodHandler, Responders, SubRequest, unary
from raftmq.node.broker.dispatch.request_validation import (
    check_transaction,
    duration_from_ms,
    read_duration_ms,
    validate_transactional_id,
)
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.broker.security.authorizer import Authorizer
from raftmq.node.controller.controller import Controller
from raftmq.node.coordinator.transactions import TransactionCoordinator
from raftmq.node.partition.leader.append import Ack, AppendRequest
from raftmq.node.partition.leader.transactions import NotEnlisted
from raftmq.node.partition.local_partitions import LocalPartitions
from raftmq.v1 import transactions_pb2, types_pb2

LIMIT_MS = 10_000
CREATE_WITHIN_MS = 10_000
OPEN_DEFAULT_MS, OPEN_MIN_MS = 60_000, 1_000
"""The default and the shortest transaction timeout. The longest is a setting."""
ENLIST_MS = 10_000


class TransactionService:
    """Implements ``raftmq.v1.Transactions`` by routing each call to the coordinator of its transactional id."""

    def __init__(
        self,
        view: MetadataView,
        dispatcher: CallDispatcher,
        coordinator: TransactionCoordinator,
        timeout_max_ms: int,
        authorizer: Authorizer | None = None,
    ) -> None:
        self._view = view
        self._dispatcher = dispatcher
        self._coordinator = coordinator
        self._timeout_max_ms = timeout_max_ms
        self._authorizer = authorizer

    def entries(self) -> list[MethodHandler]:
        of_transaction: Callable[..., LeaderTarget] = self._target_of_transaction
        return [
            unary(rpc_methods.BEGIN_TRANSACTION, self.begin, target=self._begin_target),
            unary(rpc_methods.END_TRANSACTION, self.end, target=of_transaction),
            unary(rpc_methods.ENLIST, self.enlist, target=of_transaction),
            unary(rpc_methods.ABORT_TRANSACTION, self.abort, target=self._target_of_transactional_id),
            unary(rpc_methods.DESCRIBE_TRANSACTION, self.describe, target=self._target_of_transactional_id),
            unary(rpc_methods.LIST_TRANSACTIONS, self.list, target=self._list_target),
        ]

    # -- coordinator lookup ----------------------------------------------------------------------------------------

    def coordinator_of(self, name: str) -> GroupId:
        """Return the Raft group that coordinates a transactional id.

        Raises UnknownTransaction if there are no coordinators, or NotReady if this node's metadata is not current.
        """
        topic = self._view.image.topics.get(TRANSACTIONS_TOPIC)
        if topic is not None:
            return topic.partitions[partition_for_key(name.encode(), len(topic.partitions))].group
        if not self._view.controller.is_current():
            raise NotReady("this node has not yet learned from the controller which nodes coordinate transactions")
        raise UnknownTransaction(f"there is no transactional id {name}", field="transaction.id")

    def _begin_target(self, request: transactions_pb2.BeginTransactionRequest) -> LeaderTarget | None:
        validate_transactional_id(request.id)
        _transaction_timeout_ms(request, self._timeout_max_ms)
        if TRANSACTIONS_TOPIC not in self._view.image.topics:
            return None  # this node creates the topic first and reports any error
        return LeaderTarget(self.coordinator_of(request.id), LIMIT_MS)

    def _target_of_transaction(
        self, request: transactions_pb2.EndTransactionRequest | transactions_pb2.EnlistRequest
    ) -> LeaderTarget:
        check_transaction(request.transaction)
        if isinstance(request, transactions_pb2.EnlistRequest):
            if len(request.partitions) > PARTS_MAX:
                raise InvalidArgument(
                    f"at most {PARTS_MAX} partitions are allowed, but got {len(request.partitions)}", field="partitions"
                )
            if len(request.groups) > GROUPS_MAX:
                raise InvalidArgument(
                    f"at most {GROUPS_MAX} consumer groups are allowed, but got {len(request.groups)}", field="groups"
                )
        return LeaderTarget(self.coordinator_of(request.transaction.id), LIMIT_MS)

    def _target_of_transactional_id(
        self, request: transactions_pb2.DescribeTransactionRequest | transactions_pb2.AbortTransactionRequest
    ) -> LeaderTarget:
        validate_transactional_id(request.id)
        return LeaderTarget(self.coordinator_of(request.id), LIMIT_MS)

    # -- calls -----------------------------------------------------------------------------------------------------

    async def begin(
        self, request: transactions_pb2.BeginTransactionRequest, context: CallContext
    ) -> transactions_pb2.BeginTransactionResponse:
        if TRANSACTIONS_TOPIC not in self._view.image.topics:
            await self._view.controller.ensure_transactions_topic(context.cap_to_remaining(CREATE_WITHIN_MS))
            await self._view.controller.catch_up(context.cap_to_remaining(CREATE_WITHIN_MS))
            if TRANSACTIONS_TOPIC not in self._view.image.topics:
                raise NotReady(
                    "the transaction coordinators were just created, and are not in this node's metadata yet"
                )
            return await self._dispatcher.call(rpc_methods.BEGIN_TRANSACTION, request, context)
        at = self.coordinator_of(request.id)
        transaction = self._coordinator.machine(at).transactions.get(request.id)
        if transaction is not None and self._authorizer is not None:
            self._authorizer.expect_producer_owner(context.caller, transaction.producer_id, "id")
        expected = (request.producer_id, request.producer_epoch) if request.producer_id else None
        open_ms = _transaction_timeout_ms(request, self._timeout_max_ms)
        taken = await self._coordinator.begin(
            at,
            request.id,
            expected,
            open_ms,
            partial(self._allocate_producer_id, context),
            context.cap_to_remaining(LIMIT_MS),
        )
        return transactions_pb2.BeginTransactionResponse(
            header=self._view.header(at), producer_id=taken.producer_id, producer_epoch=taken.epoch
        )

    async def _allocate_producer_id(self, context: CallContext) -> ProducerId:
        producer_id = await self._view.controller.producer_ids.allocate(1, context.cap_to_remaining(LIMIT_MS))
        if self._authorizer is not None:
            producer_id = await self._authorizer.tag_producer_id(context.caller, producer_id)
        return ProducerId(producer_id)

    async def end(
        self, request: transactions_pb2.EndTransactionRequest, context: CallContext
    ) -> transactions_pb2.EndTransactionResponse:
        transaction = request.transaction
        at = self.coordinator_of(transaction.id)
        ended = await self._coordinator.end(
            at, transaction.id, (transaction.producer_id, transaction.producer_epoch),
            context.cap_to_remaining(LIMIT_MS), commit=request.commit, keep_epoch=request.keep_epoch,
        )  # fmt: skip
        return transactions_pb2.EndTransactionResponse(
            header=self._view.header(at), producer_id=ended.producer_id, producer_epoch=ended.epoch
        )

    async def enlist(
        self, request: transactions_pb2.EnlistRequest, context: CallContext
    ) -> transactions_pb2.EnlistResponse:
        transaction = request.transaction
        at = self.coordinator_of(transaction.id)
        partitions = list[TopicPartition]()
        for position, named in enumerate(request.partitions):
            topic = self._view.topic(named.topic, f"partitions[{position}].topic", named.topic_id)
            self._view.partition(topic, named.partition, f"partitions[{position}].partition")
            self._view.expect_writable(topic)  # the transaction's marker would take an offset
            partitions.append(TopicPartition(topic.topic_id, named.partition))
        if request.groups and GROUPS_TOPIC not in self._view.image.topics:
            # The outcome is resent until these groups' coordinators acknowledge it, so they must exist.
            await self._view.controller.ensure_groups_topic(context.cap_to_remaining(CREATE_WITHIN_MS))
        enlist = self._coordinator.expect_enlisted if transaction.enlisted else self._coordinator.enlist
        producer = transaction.producer_id, transaction.producer_epoch
        await enlist(at, transaction.id, producer, partitions, request.groups, context.cap_to_remaining(LIMIT_MS))
        return transactions_pb2.EnlistResponse(header=self._view.header(at))

    async def abort(
        self, request: transactions_pb2.AbortTransactionRequest, context: CallContext
    ) -> transactions_pb2.AbortTransactionResponse:
        at = self.coordinator_of(request.id)
        was_open = await self._coordinator.abort(at, request.id, context.cap_to_remaining(LIMIT_MS))
        return transactions_pb2.AbortTransactionResponse(header=self._view.header(at), was_open=was_open)

    async def describe(
        self, request: transactions_pb2.DescribeTransactionRequest, context: CallContext
    ) -> transactions_pb2.DescribeTransactionResponse:
        at = self.coordinator_of(request.id)
        transaction = (
            await self._coordinator.linearizable_state(at, context.cap_to_remaining(LIMIT_MS))
        ).transactions.get(request.id)
        if transaction is None:
            raise UnknownTransaction(f"there is no transactional id {request.id}", field="id")
        names = self._view.image.topic_names
        response = transactions_pb2.DescribeTransactionResponse(
            header=self._view.header(at),
            transaction=_to_listing(request.id, transaction, self._coordinator.log_tick(at)),
            groups=sorted(transaction.groups),
        )
        response.timeout.CopyFrom(duration_from_ms(transaction.timeout_ms))
        if transaction.started_ms:
            response.started_at.FromMilliseconds(transaction.started_ms)
        for key in sorted(transaction.partitions):
            if key.topic_id in names:
                response.partitions.add(topic=names[key.topic_id], partition=key.partition, topic_id=key.topic_id)
        return response

    # -- listing ---------------------------------------------------------------------------------------------------

    def _list_target(self, request: transactions_pb2.ListTransactionsRequest) -> Responders:
        topic = self._view.image.topics.get(TRANSACTIONS_TOPIC)
        if topic is None:
            return LeaderTarget(CONTROLLER_GROUP, LIMIT_MS)  # it knows best whether there are any
        if request.HasField("coordinator"):
            if request.coordinator >= len(topic.partitions):
                raise InvalidArgument(
                    f"the index of a transaction coordinator must be less than {len(topic.partitions)}",
                    field="coordinator",
                )
            return LeaderTarget(topic.partitions[request.coordinator].group, LIMIT_MS)
        parts = [
            SubRequest(
                transactions_pb2.ListTransactionsRequest(coordinator=partition.partition, states=request.states),
                target=LeaderTarget(partition.group, LIMIT_MS),
            )
            for partition in topic.partitions
        ]
        return FanOut(parts, self._merge_listings, LIMIT_MS, until=is_error)

    async def list(
        self, request: transactions_pb2.ListTransactionsRequest, context: CallContext
    ) -> transactions_pb2.ListTransactionsResponse:
        topic = self._view.image.topics.get(TRANSACTIONS_TOPIC)
        response = transactions_pb2.ListTransactionsResponse(header=self._view.controller_header())
        if topic is None or not request.HasField("coordinator"):
            return response
        at = topic.partitions[request.coordinator].group
        machine = await self._coordinator.linearizable_state(at, context.cap_to_remaining(LIMIT_MS))
        log_tick = self._coordinator.log_tick(at)
        for name, transaction in machine.transactions.items():
            if not request.states or transaction.state.value in request.states:
                response.transactions.append(_to_listing(name, transaction, log_tick))
        return response

    def _merge_listings(
        self, answers: Answers[SubRequest, transactions_pb2.ListTransactionsResponse]
    ) -> transactions_pb2.ListTransactionsResponse:
        listings = [listing for answer in all_responses_or_raise(answers) for listing in answer.transactions]
        listings.sort(key=lambda listing: (-listing.open_for.ToMilliseconds(), listing.id))
        return transactions_pb2.ListTransactionsResponse(header=self._view.controller_header(), transactions=listings)


def _transaction_timeout_ms(request: transactions_pb2.BeginTransactionRequest, max_ms: int) -> int:
    """Return the transaction timeout. Too large a value is rejected, not clamped, because the client relies on it."""
    if request.timeout.ToMilliseconds() > max_ms:
        text = f"the transaction timeout must be at most {max_ms // 1000} s; see timeouts.transaction_timeout_max_ms"
        raise InvalidArgument(text, field="timeout")
    return read_duration_ms(request, "timeout", OPEN_DEFAULT_MS, low=OPEN_MIN_MS, high=max_ms)


def _to_listing(name: str, transaction: Transaction, log_tick: int) -> transactions_pb2.TransactionListing:
    listing = transactions_pb2.TransactionListing(
        id=name,
        producer_id=transaction.producer_id,
        producer_epoch=transaction.epoch,
        state=transactions_pb2.TransactionState.ValueType(transaction.state.value),
    )
    if transaction.state is State.OPEN:
        listing.open_for.CopyFrom(duration_from_ms(max(1, log_tick - transaction.started_tick)))
    return listing


class _CountedLock:
    """A FIFO lock with a count of the tasks that hold or await it.

    A new task cannot overtake waiters that have yet to wake up.
    """

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.waiting = 0


class TransactionClient:
    """The client through which partition leaders and group coordinators call transaction coordinators. One per node."""

    def __init__(self, local_partitions: LocalPartitions, controller: Controller, dispatcher: CallDispatcher) -> None:
        self._local_partitions = local_partitions
        self._controller = controller
        self._dispatcher = dispatcher
        self._producer_locks: dict[tuple[GroupId, int, int], _CountedLock] = {}
        """The append locks by partition and producer, held while a transaction's first batch waits for its coordinator.
        """

    async def enlist(
        self,
        transaction: types_pb2.Transaction,
        partitions: Sequence[TopicPartition],
        groups: Sequence[str],
        timeout_ms: int,
    ) -> None:
        """Ask the transaction coordinator to add partitions and consumer groups to `transaction`.

        Raises FencedProducer, UnknownTransaction, UnknownTopic, or NotReady if the previous transaction's markers take
        too long to be written.
        """
        request = transactions_pb2.EnlistRequest(transaction=transaction, groups=groups)
        names = self._controller.image.topic_names
        for key in partitions:
            if key.topic_id not in names:
                raise UnknownTopic("the topic was deleted while the request was waiting", field="topic")
            request.partitions.add(topic=names[key.topic_id], partition=key.partition, topic_id=key.topic_id)
        await self._dispatcher.serve(
            rpc_methods.ENLIST.path, request.SerializeToString(), min(timeout_ms, ENLIST_MS), NODE
        )

    async def append(
        self,
        group: GroupId,
        key: TopicPartition,
        append: AppendRequest,
        transaction: types_pb2.Transaction,
        timeout_ms: int,
    ) -> Ack:
        """Append a transactional batch to a partition that this node leads, first adding the partition to the
        transaction if needed.

        While the first batch waits for the coordinator, later ones queue behind it in order.
        """
        producer = group, transaction.producer_id, transaction.producer_epoch
        if producer not in self._producer_locks:
            try:
                return await self._local_partitions.append(group, append, timeout_ms)
            except NotEnlisted, NotReady:  # or the previous transaction's marker has not arrived
                pass
        async with self._hold_producer_lock(producer) as proposed:

            async def in_turn(propose: Callable[[], None]) -> None:
                propose()
                proposed()

            try:
                return await self._local_partitions.append(group, append, timeout_ms, in_turn)
            except NotEnlisted, NotReady:
                pass
            until = asyncio.get_running_loop().time() + timeout_ms / 1000
            while asyncio.get_running_loop().time() < until:
                with self._local_partitions.track_enlistment(group, ProducerId(transaction.producer_id)) as enlistment:
                    await self.enlist(transaction, [key], [], timeout_ms)
                    try:
                        return await self._local_partitions.append(
                            group, replace(append, enlistment=enlistment), timeout_ms, in_turn
                        )
                    except NotEnlisted:
                        pass  # a marker intervened; if it ended this transaction, the next call fails
            raise NotReady("the transaction ended while the request was in flight", field="transaction")

    @asynccontextmanager
    async def _hold_producer_lock(self, producer: tuple[GroupId, int, int]) -> AsyncIterator[Callable[[], None]]:
        """Hold a producer's FIFO lock, so that its transactional appends keep their order.

        The lock is released when the block ends, or earlier when the yielded function is called.
        """
        turns = self._producer_locks.setdefault(producer, _CountedLock())
        turns.waiting += 1
        is_mine = False

        def release_turn() -> None:
            nonlocal is_mine
            if is_mine:
                is_mine = False
                turns.lock.release()
                leave()

        def leave() -> None:
            turns.waiting -= 1
            if not turns.waiting:
                del self._producer_locks[producer]

        try:
            await turns.lock.acquire()
        except BaseException:
            leave()
            raise
        is_mine = True
        try:
            yield release_turn
        finally:
            release_turn()
