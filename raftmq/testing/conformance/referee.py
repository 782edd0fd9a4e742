"""Prepares the topic of a conformance experiment, and afterwards compares the program's output with the stored records.

The suite runs it as the application's ``setup`` and ``check``: ``python -m ...referee setup|check EXPERIMENT``.
The step ``send-slow`` runs beside the program.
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

TOPIC, QUEUE_GROUP, CONSUMER_GROUP = "orders", "workers", "readers"
PARTITIONS, KEYS = 3, 16
SLOW, FAILS_ONCE = "slow", "fails-once"
"""The values of the records that the referee sends."""
KILLED_PROGRAM = "killed-program"
SHOWN_MAX = 4
POLL_S = 0.1

Output = Sequence[Sequence[str]]
"""The words of each line that a process has printed."""


class Stored(NamedTuple):
    value: str
    partition: int
    offset: int


async def setup(client: Client, experiment: str) -> None:
    is_overloaded = experiment == "overload"
    queue = QueueSettings(
        lease_ms=3_000, attempts_max=0, backoff_first_ms=100, max_depth_records=20 if is_overloaded else 0
    )
    await client.admin.create_topic(TOPIC, partitions=PARTITIONS, queue_groups={QUEUE_GROUP: queue})
    async with client.producer(TOPIC) as producer:
        for value in (FAILS_ONCE, SLOW) if experiment == "slow-handlers" else (FAILS_ONCE,):
            await producer.send(value.encode())
    if is_overloaded:
        await client.admin.set_quota("application", requests_per_s=150)


async def send_slow(client: Client) -> None:
    """Send the slow record once the members read, which is about when the experiment's faults begin to count."""
    while True:
        with suppress(NotFound):
            if any(partition.committed for partition in (await client.groups.describe(CONSUMER_GROUP)).partitions):
                break
        await asyncio.sleep(POLL_S)
    async with client.producer(TOPIC) as producer:
        await producer.send(SLOW.encode())


def read_outputs(directory: Path) -> dict[str, Output]:
    texts = {file.name: file.read_text(errors="replace") for file in sorted(directory.iterdir())}
    return {name: [line.split() for line in text.splitlines()] for name, text in texts.items()}


async def check(client: Client, outputs: Mapping[str, Output]) -> list[str]:
    async with client.consumer(TOPIC, start="earliest", until="high_watermark") as consumer:
        log = [Stored((record.value or b"").decode(), record.partition, record.offset) async for record in consumer]
    members = (await client.groups.describe(CONSUMER_GROUP)).members
    found = [*violations(log, outputs), *(f"member {member.member_id} did not leave its group" for member in members)]
    _, counts = await client.queues.describe_group(TOPIC, QUEUE_GROUP)
    if not any(partition.retried or partition.expired_leases for partition in counts):
        found.append(f"'work' never retried record {FAILS_ONCE}, whose first attempt must fail")
    return found


def violations(log: Sequence[Stored], outputs: Mapping[str, Output]) -> Iterator[str]:
    """Yield what is wrong. `log` is in the order of offsets, and `outputs` has names such as ``work.1``."""
    for name, output in outputs.items():
        if not output or output[-1][:1] != ["done"]:
            yield f"{name} did not print 'done' after SIGTERM"
    yield from _of_producer(log, outputs["produce.1"])
    for role in ("work", "consume"):
        handled = {name: _values(output, "handled") for name, output in outputs.items() if name.startswith(role)}
        yield from _of_deliveries(log, role, Counter(value for values in handled.values() for value in values))
        for name, values in handled.items() if role == "consume" else ():
            yield from _of_order(log, name, values)


def _values(output: Output, word: str) -> list[str]:
    return [words[1] for words in output if len(words) > 1 and words[0] == word]


def _of_producer(log: Sequence[Stored], output: Output) -> Iterator[str]:
    yield from (f"record {' '.join(words[1:])}: the producer gave up" for words in output if words[:1] == ["failed"])
    numbered = [record for record in log if record.value.isdecimal()]
    copies = Counter(record.value for record in numbered)
    yield from (f"record {value} was stored {count} times" for value, count in copies.items() if count > 1)
    receipts = {tuple(words[1:]) for words in output if words[:1] == ["stored"]}
    places = {tuple(map(str, record)) for record in numbered}
    yield from (f"the receipt '{' '.join(receipt)}' matches no record" for receipt in sorted(receipts - places))
    reported = {*_values(output, "stored"), *_values(output, "failed")}
    sent = [int(count) for count in _values(output, "done") if count.isdecimal()]
    expected = {*map(str, range(max(sent, default=0))), *copies}
    yield from (f"record {value} got neither a receipt nor an error" for value in sorted(expected - reported))
    by_partition: dict[int, list[int]] = defaultdict(list)
    for value, partition, _ in numbered:
        by_partition[partition].append(int(value))
        if partition != partition_for_key(b"key-%d" % (int(value) % KEYS), PARTITIONS):
            yield f"record {value} is in partition {partition}, which its key does not map to"
    for numbers in by_partition.values():
        yield from (
            f"record {first} was stored before record {then}" for first, then in pairwise(numbers) if first > then
        )


def _of_deliveries(log: Sequence[Stored], role: str, handled: Counter[str]) -> Iterator[str]:
    yield from (f"'{role}' never handled record {record.value}" for record in log if record.value not in handled)
    if handled[SLOW] > 1:
        yield f"'{role}' handled the slow record {handled[SLOW]} times, so its lease or membership was not kept"


def _of_order(log: Sequence[Stored], name: str, values: Sequence[str]) -> Iterator[str]:
    """A member may go back to repeat records, but never meets a record for the first time after a later one."""
    places = {record.value: record for record in log}
    furthest: dict[int, Stored] = {}
    for record in (places[value] for value in dict.fromkeys(values) if value in places):
        if record.offset < furthest.setdefault(record.partition, record).offset:
            yield f"{name} handled record {record.value} after record {furthest[record.partition].value}"
        furthest[record.partition] = record


async def main(step: str, experiment: str) -> int:
    for name in ("RAFTMQ_USER", "RAFTMQ_TOKEN_FILE"):  # these would take precedence over the certificate
        os.environ.pop(name, None)
    async with connect(os.environ["RAFTMQ_BOOTSTRAP"], tls=os.environ["RAFTMQ_CHAOS_ADMIN_TLS"]) as client:
        if step == "setup":
            await setup(client, experiment)
            return 0
        if step == "send-slow":
            await send_slow(client)
            return 0
        found = await check(client, read_outputs(Path(os.environ["RAFTMQ_CHAOS_DIR"])))
    # The verdict quotes the last lines.
    print(*found[SHOWN_MAX:], *found[:SHOWN_MAX], f"{len(found)} violations", sep="\n")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(asyncio.run(main(*sys.argv[1:])))
