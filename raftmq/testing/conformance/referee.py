"""Prepares the topic of a conformance experiment, and afterwards compares the program's output with the stored records.

The suite runs it as the application's ``set_up_topic`` and ``check``: ``python -m ...referee setup|check EXPERIMENT``.
In some experiments, one of `STEPS_BESIDE` runs beside the program.
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from raftmq.client import Client, connect
from raftmq.core.records.batch import partition_for_key
from raftmq.errors import NotFound
from raftmq.settings import QueueSettings

TOPIC = "orders"
QUEUE_GROUP = "workers"
CONSUMER_GROUP = "readers"
PARTITIONS = 3
KEYS = 16
SLOW, FAILS_ONCE = "slow", "fails-once"
"""The values of the records that the referee sends."""
GROWN_PARTITIONS = 6
KILLED_PROGRAM = "killed-program"
ADDED_PARTITIONS = "added-partitions"
CUT_OFF_PROGRAM = "cut-off-program"
STEPS_BESIDE = {KILLED_PROGRAM: "send-both", CUT_OFF_PROGRAM: "send-slow", ADDED_PARTITIONS: "add-partitions"}
FAILURE_DELAY_MS = 6_000
"""The failing record follows the kills, which could otherwise use up its first attempt."""
SHOWN_MAX = 4
POLL_S = 0.1

Output = Sequence[Sequence[str]]
"""The words of each line that a process has printed."""


class StoredValue(NamedTuple):
    value: str
    partition: int
    offset: int


async def set_up_topic(client: Client, experiment: str) -> None:
    is_overloaded = experiment == "overload"
    queue = QueueSettings(
        lease_ms=3_000, attempts_max=0, backoff_first_ms=100, max_depth_records=20 if is_overloaded else 0
    )
    await client.admin.create_topic(TOPIC, partitions=PARTITIONS, queue_groups={QUEUE_GROUP: queue})
    async with client.producer(TOPIC) as producer:
        for value in {"slow-handlers": [FAILS_ONCE, SLOW], KILLED_PROGRAM: []}.get(experiment, [FAILS_ONCE]):
            await producer.send(value.encode())
    if is_overloaded:
        await client.admin.set_quota("application", requests_per_s=150)


async def wait_for_first_commit(client: Client) -> None:
    """Wait for the group's first commit, which is about when the experiment's faults begin to count."""
    while True:
        with suppress(NotFound):
            if any(partition.committed for partition in (await client.groups.describe(CONSUMER_GROUP)).partitions):
                return
        await asyncio.sleep(POLL_S)


async def send_slow_record(client: Client) -> None:
    await wait_for_first_commit(client)
    async with client.producer(TOPIC) as producer:
        await producer.send(SLOW.encode())


async def send_slow_and_failing_records(client: Client) -> None:
    """Send the failing record late too, because a crash during the program's start only makes a run INVALID."""
    await send_slow_record(client)
    async with client.producer(TOPIC) as producer:
        await producer.send(FAILS_ONCE.encode(), deliver_after_ms=FAILURE_DELAY_MS)


async def add_partitions(client: Client) -> None:
    await wait_for_first_commit(client)
    await client.admin.alter_topic(TOPIC, partitions=GROWN_PARTITIONS)
    while True:  # the fault may begin to wait for this line later
        print("added", flush=True)
        await asyncio.sleep(POLL_S)


def read_outputs(directory: Path) -> dict[str, Output]:
    texts = {file.name: file.read_text(errors="replace") for file in sorted(directory.iterdir())}
    return {name: [line.split() for line in text.splitlines()] for name, text in texts.items()}


async def check(client: Client, outputs: Mapping[str, Output], experiment: str) -> list[str]:
    async with client.consumer(TOPIC, start="earliest", until="high_watermark") as consumer:
        log = [
            StoredValue((record.value or b"").decode(), record.partition, record.offset) async for record in consumer
        ]
    members = (await client.groups.describe(CONSUMER_GROUP)).members
    problems = list(violations(log, outputs, experiment))
    problems += [f"member {member.member_id} did not leave its group" for member in members]
    _, counts = await client.queues.describe_group(TOPIC, QUEUE_GROUP)
    if not any(partition.retried or partition.expired_leases for partition in counts):
        problems.append(f"'work' never retried record {FAILS_ONCE}, whose first attempt must fail")
    return problems


def violations(log: Sequence[StoredValue], outputs: Mapping[str, Output], experiment: str = "") -> Iterator[str]:
    """Yield what is wrong. `log` is in the order of offsets, and `outputs` has names such as ``work.1``."""
    for name, output in outputs.items():
        if not output or output[-1][:1] != ["done"]:
            yield f"{name} did not print 'done' after SIGTERM"
    yield from _producer_violations(log, outputs["produce.1"])
    yield from _placement_violations(log, GROWN_PARTITIONS if experiment == ADDED_PARTITIONS else PARTITIONS)
    for role in ("work", "consume"):
        handled = {
            name: _values_with_label(output, "handled") for name, output in outputs.items() if name.startswith(role)
        }
        counts = Counter(value for values in handled.values() for value in values)
        yield from (f"'{role}' never handled record {record.value}" for record in log if record.value not in counts)
        # A member's session ends too shortly before its handler does.
        may_repeat = experiment == CUT_OFF_PROGRAM and role == "consume"
        if counts[SLOW] > 1 and not may_repeat:
            yield f"'{role}' handled the slow record {counts[SLOW]} times, so a handler outlasted its lease or session"
        for name, values in handled.items() if role == "consume" else ():
            yield from _order_violations(log, name, values)


def _values_with_label(output: Output, word: str) -> list[str]:
    return [words[1] for words in output if len(words) > 1 and words[0] == word]


def _producer_violations(log: Sequence[StoredValue], output: Output) -> Iterator[str]:
    yield from (f"record {' '.join(words[1:])}: the producer gave up" for words in output if words[:1] == ["failed"])
    numbered = [record for record in log if record.value.isdecimal()]
    copies = Counter(record.value for record in numbered)
    yield from (f"record {value} was stored {count} times" for value, count in copies.items() if count > 1)
    receipts = {tuple(words[1:]) for words in output if words[:1] == ["stored"]}
    places = {tuple(map(str, record)) for record in numbered}
    yield from (f"the receipt '{' '.join(receipt)}' matches no record" for receipt in sorted(receipts - places))
    reported = {*_values_with_label(output, "stored"), *_values_with_label(output, "failed")}
    sent = [int(count) for count in _values_with_label(output, "done") if count.isdecimal()]
    expected = {*map(str, range(max(sent, default=0))), *copies}
    yield from (f"record {value} got neither a receipt nor an error" for value in sorted(expected - reported))
    by_partition: dict[int, list[int]] = defaultdict(list)
    for value, partition, _ in numbered:
        by_partition[partition].append(int(value))
    for numbers in by_partition.values():
        yield from (
            f"record {first} was stored before record {then}" for first, then in pairwise(numbers) if first > then
        )


def _placement_violations(log: Sequence[StoredValue], partitions: int) -> Iterator[str]:
    """If the topic has grown to `partitions`, each key's last record must follow that, and the earlier ones may."""
    places = {int(record.value): record.partition for record in log if record.value.isdecimal()}
    last = max(places, default=0)
    for number, partition in places.items():
        counts = (partitions,) if number > last - KEYS else (partitions, PARTITIONS)
        if all(partition != partition_for_key(b"key-%d" % (number % KEYS), count) for count in counts):
            yield f"record {number} is in partition {partition}, which its key does not map to"


def _order_violations(log: Sequence[StoredValue], name: str, values: Sequence[str]) -> Iterator[str]:
    """A member may go back to repeat records, but never meets a record for the first time after a later one."""
    places = {record.value: record for record in log}
    furthest: dict[int, StoredValue] = {}
    for record in (places[value] for value in dict.fromkeys(values) if value in places):
        if record.offset < furthest.setdefault(record.partition, record).offset:
            yield f"{name} handled record {record.value} after record {furthest[record.partition].value}"
        furthest[record.partition] = record


async def main(step: str, experiment: str) -> int:
    for name in ("RAFTMQ_USER", "RAFTMQ_TOKEN_FILE"):  # these would take precedence over the certificate
        os.environ.pop(name, None)
    async with connect(os.environ["RAFTMQ_BOOTSTRAP"], tls=os.environ["RAFTMQ_CHAOS_ADMIN_TLS"]) as client:
        if step == "setup":
            await set_up_topic(client, experiment)
            return 0
        if step != "check":
            await {
                "send-slow": send_slow_record,
                "send-both": send_slow_and_failing_records,
                "add-partitions": add_partitions,
            }[step](client)
            return 0
        problems = await check(client, read_outputs(Path(os.environ["RAFTMQ_CHAOS_DIR"])), experiment)
    # The verdict quotes the last lines.
    print(*problems[SHOWN_MAX:], *problems[:SHOWN_MAX], f"{len(problems)} violations", sep="\n")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(asyncio.run(main(*sys.argv[1:])))
