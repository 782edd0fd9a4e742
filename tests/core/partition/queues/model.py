"""A naive model of a queue group: a dict of records that every operation scans."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import takewhile

from raftmq.core.partition.queues.commands import Cause, SettleKind, Status
from raftmq.core.partition.queues.settings import (
    DUE_RULES,
    TIMED_RULES,
    Ordering,
    QueueSettings,
    RetriesExhaustedAction,
)

OK = Status.OK
DUPLICATE = Status.DUPLICATE
LATE = Status.LEASE_EXPIRED


@dataclass
class Record:
    key: int = 0
    lane: int = 0
    priority: int = 0
    deliver_at: int = 0
    retry_at: int = 0
    expires: int = 0
    size: int = 0
    first_due: int = 0
    deliveries: int = 0
    failures: int = 0
    redrives: int = 0
    place: str = "idle"
    """Or leased, parked, closed."""
    why: tuple[str, str] = ("", "")


@dataclass
class Lease:
    secret: bytes
    deadline: int
    said: dict[int, SettleKind | str | None]
    origin: int = 0


@dataclass
class Model:
    settings: QueueSettings
    start: int = 0
    frontier: int = 0
    records: dict[int, Record] = field(default_factory=dict)
    leases: dict[int, Lease] = field(default_factory=dict)
    next_lease: int = 1
    lane: int = 0
    processed: list[bytes] = field(default_factory=list)
    failed_in_a_row: int = 0
    shut_until: int = 0
    tick: int = 0
    wall: int = 0
    due_max: int = 2
    swept_max: int = 3
    swept_to_park_max: int = 2
    expired_below: int = 0
    delivered: int = 0
    reserved: dict[int, list[list[int]]] = field(default_factory=dict)
    """By producer: offsets whose fate is that of its transaction, call by call."""
    late: dict[str, tuple[int, int] | None] = field(default_factory=lambda: dict.fromkeys(("tick", "wall", "expiry")))
    """Of each clock the first (time, offset) for which there was no room in the last entry."""

    # -- questions ---------------------------------------------------------------------------------------------------

    def at(self, place: str) -> list[int]:
        return [offset for offset, record in sorted(self.records.items()) if record.place == place]

    def waits_for_key(self, offset: int) -> bool:
        key = self.records[offset].key
        if self.settings.ordering is Ordering.NONE or not key:
            return False
        same = [(at, record) for at, record in self.records.items() if record.key == key]
        if self.settings.early_key_retries:
            same = [(at, record) for at, record in same if at < offset]
        return any(
            record.place in ("leased", "too late") or (record.place == "idle" and at < offset) for at, record in same
        )

    def scheduled(self, offset: int) -> int:
        """Return the time from which a record's age counts, or 0 if it counts from its append."""
        record = self.records[offset]
        return record.deliver_at or record.first_due if self.settings.rules >= DUE_RULES else 0

    def is_exhausted(self, offset: int) -> bool:
        record = self.records[offset]
        most = self.settings.deliveries_max
        return bool(most) and record.deliveries >= most + most * record.redrives

    def overtakes(self, offset: int) -> bool:
        key = self.records[offset].key
        if self.settings.ordering is Ordering.NONE or self.settings.rules < TIMED_RULES or not key:
            return False
        return any(self.records[at].key == key and at < offset for at in (*self.at("idle"), *self.at("leased")))

    def has_come(self, which: str, time: int, offset: int) -> bool:
        late = self.late[which]
        return time <= (self.tick if which == "tick" else self.wall) and (late is None or (time, offset) < late)

    def is_due(self, offset: int) -> bool:
        record = self.records[offset]
        return self.has_come("tick", record.retry_at, offset) and self.has_come("wall", record.deliver_at, offset)

    @property
    def waiting(self) -> list[int]:
        return [offset for offset in self.at("idle") if self.waits_for_key(offset)]

    @property
    def delayed(self) -> list[int]:
        return [offset for offset in self.at("idle") if not self.waits_for_key(offset) and not self.is_due(offset)]

    @property
    def ready(self) -> list[int]:
        return [offset for offset in self.at("idle") if not self.waits_for_key(offset) and self.is_due(offset)]

    @property
    def idle_in_turn(self) -> list[int]:
        """Ready, or waiting behind their key without a time of their own."""
        timed = {at for at in self.waiting if self.records[at].deliver_at or self.records[at].retry_at}
        if self.settings.rules:
            timed = {at for at in timed if not self.is_due(at)}
        return [*self.ready, *(at for at in self.waiting if at not in timed)]

    def next_one(self) -> int:
        ready = self.ready
        top = max(self.records[offset].priority for offset in ready)
        ready = [offset for offset in ready if self.records[offset].priority == top]
        if not self.settings.is_fair:
            return ready[0]
        lanes = {self.records[offset].lane for offset in ready}
        self.lane = min([lane for lane in lanes if lane > self.lane] or lanes)
        return next(offset for offset in ready if self.records[offset].lane == self.lane)

    def run(self, first: int) -> list[int]:
        """A ready record, and those that may go along with it."""
        key = self.records[first].key
        leased = min((at for at in self.at("leased") if self.records[at].key == key), default=self.frontier)
        behind = [at for at in self.waiting if self.records[at].key == key and at < leased]
        return [first, *takewhile(lambda at: self.is_due(at) and not 0 < self.records[at].expires <= self.wall, behind)]

    def token(self, lease: int, offset: int) -> tuple[Lease, SettleKind | str | None] | None:
        known = self.lease(self.holder(lease, offset), is_named=self.holder(lease, offset) == lease)
        return None if known is None or offset not in known.said else (known, known.said[offset])

    def holder(self, lease: int, offset: int) -> int:
        return next((at for at, own in self.leases.items() if own.origin == lease and offset in own.said), lease)

    def lease(self, number: int, *, is_named: bool = True) -> Lease | None:
        known = self.leases.get(number)
        return None if known is None or known.deadline <= self.tick or (is_named and known.origin) else known

    # -- events ------------------------------------------------------------------------------------------------------

    def pass_time(self, tick: int, wall: int) -> None:
        left = self.due_max if self.settings.rules else 1_000_000
        is_open = [(offset, record) for offset, record in self.records.items() if record.place != "closed"]
        awaited = {
            "tick": [(self.records[offset].retry_at, offset) for offset in self.delayed],
            "wall": [(self.records[offset].deliver_at, offset) for offset in self.delayed],
            "expiry": [(record.expires, offset) for offset, record in is_open],
        }
        awaited = {which: [one for one in all_ if not self.has_come(which, *one)] for which, all_ in awaited.items()}
        self.tick = tick
        self.wall = wall
        for which, moments in awaited.items():
            due = sorted(moment for moment in moments if moment[0] <= (tick if which == "tick" else wall))
            self.late[which] = due[left] if len(due) > left else None
            for _, offset in due[:left] if which == "expiry" else ():
                self.expire(offset)
            left -= len(due[:left])
        for number, lease in sorted(self.leases.items(), key=lambda item: (item[1].deadline, item[0])):
            if lease.deadline <= tick and left > 0:
                del self.leases[number]
                left -= max(1, list(lease.said.values()).count(None))
                for offset in sorted(offset for offset, verdict in lease.said.items() if verdict is None):
                    self.records[offset].deliveries += 1
                    self.back(offset)
                    if self.settings.expiry_is_failure:
                        self.fail(offset, "LEASE_EXPIRED", "the lease of worker 'w' ran out", 0, 0)
                    else:
                        self.limit(offset, "")
                    self.expire(offset)

    def back(self, offset: int) -> None:
        self.records[offset].place = "idle"

    def expire(self, offset: int) -> None:
        record = self.records[offset]
        is_too_old = offset < self.expired_below and not record.redrives and not self.scheduled(offset)
        if record.place == "idle" and (0 < record.expires <= self.wall or is_too_old):
            self.lose(offset, "EXPIRED")

    def parks(self, reason: str) -> bool:
        return {"EXPIRED": self.settings.parks_expired, "OVERFLOWED": self.settings.parks_overflowed}.get(reason, False)

    def lose(self, offset: int, reason: str) -> None:
        if self.parks(reason):
            self.park(offset, reason, "")
        else:
            self.records[offset].place = "closed"

    def limit(self, offset: int, error: str) -> Status:
        """It has come back, perhaps once too often."""
        if self.is_exhausted(offset) and not self.settings.dead_letter_on_receive:
            return self.give_up(offset, "TOO_MANY_DELIVERIES", error)
        return OK

    def give_up(self, offset: int, reason: str, error: str) -> Status:
        if self.settings.at_end is RetriesExhaustedAction.DROP:
            self.records[offset].place = "closed"
            return Status.DROPPED
        self.park(offset, reason, error)
        return Status.PARKED

    def fail(self, offset: int, reason: str, error: str, delay: int | None, salt: int) -> Status:
        record = self.records[offset]
        settings = self.settings
        record.failures += 1
        self.failed_in_a_row += 1
        is_too_much = settings.breaker_failures and self.failed_in_a_row >= settings.breaker_failures
        if is_too_much and self.tick >= self.shut_until:
            self.shut_until = self.tick + settings.breaker_pause_ms
        if settings.attempts_max and record.failures >= settings.attempts_max:
            return self.give_up(offset, reason, error)
        if delay is None:
            delay = settings.backoff_ms(record.failures, salt)
        record.retry_at = self.tick + delay if delay else 0
        record.first_due = self.scheduled(offset)
        record.deliver_at = 0
        return self.limit(offset, error)

    def park(self, offset: int, reason: str, error: str) -> None:
        self.records[offset].place = "parked"
        self.records[offset].why = (reason, error)

    # -- ops ---------------------------------------------------------------------------------------------------------

    def grant(self, most: int, secret: bytes, lease_ms: int, run_max: int) -> tuple[int, list[tuple[int, int, int]]]:
        """(lease, (offset, attempt, failures) of each record)."""
        settings = self.settings
        if settings.breaker_failures and self.shut_until:
            most = 0 if self.tick < self.shut_until or self.at("leased") else 1
        taken: list[tuple[int, int, int]] = []
        count = 0
        while count < most and self.ready:
            is_turn = settings.priority_turns and (self.delivered + count + 1) % settings.priority_turns == 0
            for offset in self.run(self.ready[0] if is_turn else self.next_one())[: min(run_max or 1, most - count)]:
                count += 1
                record = self.records[offset]
                if self.late["expiry"] and 0 < record.expires <= self.wall:
                    record.place = "too late"
                    continue
                taken.append((offset, record.deliveries + 1, record.failures if record.deliveries else 0))
                record.place = "leased"
        for offset in self.at("too late"):
            self.lose(offset, "EXPIRED")
        for offset, _, _ in taken if settings.dead_letter_on_receive else ():
            if self.is_exhausted(offset):
                self.give_up(offset, "TOO_MANY_DELIVERIES", "")
        taken = [one for one in taken if self.records[one[0]].place == "leased"]
        self.delivered += len(taken)
        if not taken:
            return 0, []
        number = self.next_lease
        self.next_lease = self.next_lease + 1
        deadline = self.tick + (lease_ms or settings.lease_ms)
        self.leases[number] = Lease(secret, deadline, {offset: None for offset, _, _ in taken})
        return number, taken

    def settle(
        self,
        lease: int,
        secret: bytes,
        verdict: SettleKind,
        offsets: Sequence[int],
        delay: int | None,
        keys: Sequence[bytes],
        *,
        was_seen: bool = True,
    ) -> list[Status]:
        pairs = zip(offsets, keys or [b""] * len(offsets), strict=True)
        return [self.say(lease, secret, verdict, at, delay, key, was_seen=was_seen) for at, key in pairs]

    def say(
        self, number: int, secret: bytes, verdict: SettleKind, offset: int, delay: int | None, key: bytes, *,
        was_seen: bool,
    ) -> Status:  # fmt: skip
        found = self.token(number, offset)
        if found is not None and found[0].secret == secret and found[1] is verdict:
            return DUPLICATE
        if found is not None and found[0].secret == secret and found[1] is None:
            found[0].said[offset] = verdict
        else:
            known = self.records.get(offset) if 0 < number < self.next_lease else None
            if known is None or verdict is not SettleKind.ACK or not self.settings.late_acks:
                return LATE
            if known.place in ("closed", "leased") or not known.deliveries or self.overtakes(offset):
                return DUPLICATE if known.place == "closed" else LATE
        record = self.records[offset]
        if verdict is SettleKind.ACK:
            record.place = "closed"
            self.failed_in_a_row = self.shut_until = 0
            if key in self.processed:
                return Status.ALREADY_PROCESSED
            if key:
                self.processed = [*self.processed, key][-self.settings.processed_keys_max :]
            return OK
        record.deliveries += was_seen
        self.back(offset)
        status = OK
        if verdict is SettleKind.RETRY:
            status = self.fail(offset, "TOO_MANY_FAILURES", "e", delay, self.holder(number, offset) << 32 ^ offset)
        elif verdict is SettleKind.PARK:
            self.park(offset, "", "e")
        elif was_seen:
            status = self.limit(offset, "")
        self.expire(offset)
        return status

    def reserve(self, number: int, secret: bytes, offsets: Sequence[int], producer: int) -> list[Status]:
        if len(offsets) > 1 and any(own.origin == number for own in self.leases.values()):
            return [self.reserve(number, secret, [offset], producer)[0] for offset in offsets]
        taken: list[int] = []
        mine = [at for call in self.reserved.get(producer, ()) for at in call]
        statuses = []
        for offset in offsets:
            found = self.token(number, offset)
            if found is None or found[0].secret != secret or found[1] not in (None, "reserved"):
                statuses.append(LATE)
            elif found[1] is None:
                found[0].said[offset] = "reserved"
                taken.append(offset)
                statuses.append(OK)
            else:
                statuses.append(DUPLICATE if offset in taken or offset in mine else LATE)
        if taken:
            self.next_lease += 1
            self.reserved.setdefault(producer, []).append(sorted(taken))
        return statuses

    def retime(self, number: int, offsets: Sequence[int], lease_ms: int) -> list[Status]:
        statuses = dict.fromkeys(offsets, LATE)
        for offset in statuses:
            found = self.token(number, offset)
            if found is not None and found[1] is None:
                lease, statuses[offset] = found[0], OK
                if len(lease.said) > 1:
                    lease.said[offset] = "moved"
                    lease = self.leases[self.next_lease] = Lease(lease.secret, 0, {offset: None}, number)
                    self.next_lease += 1
                lease.deadline = self.tick + lease_ms
        return [statuses[offset] for offset in offsets]

    def end(self, producer: int, *, commit: bool) -> None:
        for call in self.reserved.pop(producer, ()):
            for offset in call:
                if commit:
                    self.records[offset].place = "closed"
                    self.failed_in_a_row = self.shut_until = 0
                else:
                    self.records[offset].deliveries += 1
                    self.back(offset)
                    self.limit(offset, "")
                    self.expire(offset)

    def redrive(self, offsets: Sequence[int]) -> list[int]:
        driven = []
        for offset in offsets:
            record = self.records.get(offset, Record(place="closed"))
            limit = self.settings.redrives_max
            if record.place == "parked" and not (limit and record.redrives >= limit):
                record.redrives += 1
                record.failures = record.retry_at = record.deliver_at = record.first_due = record.expires = 0
                self.back(offset)
                driven.append(offset)
        return driven

    def cancel(self, offset: int) -> bool:
        record = self.records.get(offset, Record(place="closed"))
        if record.place != "idle" or record.deliver_at <= self.wall:
            return False
        record.place = "closed"
        return True

    def trim(self, below: int, held: set[int]) -> None:
        for offset in range(self.frontier, below):
            self.records[offset] = Record(place="closed")
        self.frontier = max(self.frontier, below)
        for offset in self.idle_in_turn:
            if offset < below and offset not in held:
                self.records[offset].place = "closed"

    def drop(self, below: int, offsets: Sequence[int]) -> int:
        """Returns how many."""
        lost = [at for at in self.idle_in_turn if at < below or at in offsets]
        for offset in lost:
            self.lose(offset, "OVERFLOWED")
        return len(lost)

    def sweep(self, cause: Cause, below: int, keep: int, keep_bytes: int, due_by: int) -> tuple[int, bool]:
        """Returns how many, and whether those are all."""
        parks = self.parks(cause.name)
        most = self.swept_to_park_max if parks else self.swept_max
        unseen = 0
        by_due_time = cause is Cause.EXPIRED and self.settings.rules >= DUE_RULES
        below = min(below, self.frontier) if parks or by_due_time or cause is Cause.OVERFLOWED else below
        first = self.expired_below if cause is Cause.EXPIRED else 0
        found = [at for at in self.at("idle") if first <= at < below]
        if cause is Cause.OVERFLOWED:
            found = [at for at in found if at not in self.delayed]
            kept = found[max(0, len(found) - keep) :]
            while keep_bytes and sum(self.records[at].size for at in kept) > keep_bytes:
                del kept[0]
            found = found[: len(found) - len(kept)]
        lost = found[:most]
        reached = found[most] if len(found) > most else below
        if cause is Cause.EXPIRED:
            self.expired_below = max(first, reached)
            lost = [at for at in lost if not self.records[at].redrives and not self.scheduled(at)]
        for offset in range(self.frontier, reached):
            self.records[offset] = Record(place="closed")
            unseen += 1
        self.frontier += unseen
        for offset in lost:
            self.lose(offset, cause.name)
        passed = [at for at in self.at("idle") if at < self.expired_below] if by_due_time else []
        aged = sorted((self.scheduled(at), at) for at in passed if 0 < self.scheduled(at) <= due_by)
        room = most - len(lost)
        for _, offset in aged[:room]:
            self.lose(offset, cause.name)
        return len(lost) + unseen + len(aged[:room]), len(found) <= most and len(aged) <= room

    def needs(self, held: set[int]) -> set[int]:
        """What a trim must leave in the log: leased, delayed and parked records that are not held."""
        return {*self.at("leased"), *self.at("parked"), *(set(self.at("idle")) - set(self.idle_in_turn))} - held
