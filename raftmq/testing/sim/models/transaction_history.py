"""Records the requests and responses of transactional clients.

A record in a transaction has the outcome of its transaction. It counts as failed until a commit is requested, as
unknown from then on, and as acknowledged once the client learns that the transaction is committed.
"""

from __future__ import annotations

from dataclasses import dataclass

from raftmq.client.types import RecordReceipt
from raftmq.errors import RaftmqError
from raftmq.testing.history.history import NEVER
from raftmq.testing.sim.models.client_history import ClientTransaction, OperationRecorder, Send
from raftmq.testing.sim.models.requests import Answer


@dataclass(slots=True, eq=False)
class TakeoverAttempt:
    """An attempt by a process to take over a transactional id."""

    id: str
    invoked: int
    returned: int = NEVER
    may_come_again: bool = False
    """Whether a call of this claim got no response and could still be applied again."""


class TransactionHistory:
    """The history of all transactions of one run."""

    def __init__(self, oracle: OperationRecorder) -> None:
        self._oracle = oracle
        self._clients_by_producer_epoch: dict[tuple[int, int], str] = {}
        """The client that received each producer id and epoch."""
        self._last_takeovers: dict[int, tuple[int, int]] = {}
        """The epoch of each producer's last takeover, and the time of its response."""
        self._takeover_attempts: dict[str, list[TakeoverAttempt]] = {}
        self._last_issued_offset = 0
        self.counts = oracle.counts

    def new_offset(self) -> int:
        """Return an offset to commit that is higher than all earlier ones."""
        self._last_issued_offset += 1
        return self._last_issued_offset

    def note_producer_id(self, user: str, name: str, producer_id: int, epoch: int) -> None:
        """Record that `user` received this producer id and epoch, which no other process may receive."""
        first = self._clients_by_producer_epoch.setdefault((producer_id, epoch), user)
        assert first == user, (
            f"T2 one user: {name}: {user} got the producer id and epoch {producer_id}/{epoch}, which {first} already "
            "has"
        )

    def note_takeover_started(self, name: str) -> TakeoverAttempt:
        """Record that a process starts to take over the id `name`."""
        claim = TakeoverAttempt(name, self._oracle.next_unique_time())
        self._takeover_attempts.setdefault(name, []).append(claim)
        return claim

    def note_takeover_done(self, claim: TakeoverAttempt, user: str, producer_id: int, epoch: int) -> None:
        """Record that `user` took over the id, which fences all its earlier users."""
        claim.returned = self._oracle.next_unique_time()
        self.note_producer_id(user, claim.id, producer_id, epoch)
        self.counts["ids taken over"] += 1
        self._last_takeovers[producer_id] = max(
            self._last_takeovers.get(producer_id, (0, 0)), (epoch, self._oracle.next_unique_time())
        )

    def check_fencing(self, claim: TakeoverAttempt, user: str, why: RaftmqError) -> None:
        """Check that the fencing of `user` is explained by a takeover of its transactional id. Its transaction must not
        have timed out.

        Another process must have tried to take over the id, or an unanswered takeover of its own may have been applied
        late.
        """
        others = [
            other
            for other in self._takeover_attempts[claim.id]
            if other is not claim and other.returned > claim.invoked
        ]
        assert others or claim.may_come_again, (
            f"T3 fencing: {user} is fenced, but no other producer has used {claim.id} since {claim.invoked}: {why}"
        )

    def begin_transaction(self, name: str, producer_id: int, epoch: int) -> ClientTransaction:
        now = self._oracle.next_unique_time()
        unit = ClientTransaction(
            f"{name}, {producer_id}/{epoch}", (producer_id, epoch), invoked=now, answer=Answer.FAILED
        )
        self._oracle.transactions.append(unit)
        return unit

    def begin_send(self, unit: ClientTransaction, send: Send) -> int:
        """Record the start of a send, and return its index in the transaction."""
        send.answer = Answer.FAILED
        send.reason = "not committed"
        unit.sends.append((send, None))
        return len(unit.sends) - 1

    def note_send_acknowledged(self, unit: ClientTransaction, place: int, receipt: RecordReceipt) -> None:
        """Record that a send was acknowledged."""
        send, before = unit.sends[place]
        assert before is None or before.offset == receipt.offset, f"{send}: {before}, then {receipt}"
        producer_id, epoch = unit.producer
        newer, since = self._last_takeovers.get(producer_id, (0, 0))
        assert epoch >= newer or send.invoked < since or receipt.duplicate, (
            f"T3 fencing: {unit.name} wrote {send.value!r} to {send.partition} after another producer took over with "
            f"epoch {newer}"
        )
        unit.sends[place] = send, receipt

    def begin_commit(self, unit: ClientTransaction) -> None:
        """Record a commit request. From now on, the transaction may be committed whatever the response is."""
        unit.answer = Answer.UNKNOWN
        for send, _ in unit.sends:
            send.answer = Answer.UNKNOWN
            send.reason = "the end is in doubt"

    def note_committed(self, unit: ClientTransaction) -> None:
        unit.note_success(self._oracle.next_unique_time())
        self.counts["transactions committed"] += 1
        for send, receipt in unit.sends:
            if receipt is not None:
                self._oracle.note_send_succeeded(send, receipt)

    def note_aborted(self, unit: ClientTransaction) -> None:
        """Record that the transaction is certainly aborted."""
        unit.answer = Answer.FAILED
        self.counts["transactions aborted"] += 1
        for send, _ in unit.sends:
            send.answer = Answer.FAILED
            send.reason = "aborted"
