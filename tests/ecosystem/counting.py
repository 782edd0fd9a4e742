"""Checks that a word count resumes after failures.

The programs read lines from the topic "lines", and write each new count of a word to the topic "counts", with the word
as its key. They keep their state both locally and in a topic.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable

from raftmq.cli.local_cluster import LocalCluster
from tests.ecosystem.programs import Program, create, kill_leader, read, write

LINES = 1_000
LINE = "one fish two fish"
RECORDS = [(None, LINE)] * LINES
WORDS = ("one", "fish", "two")


def counts(cluster: LocalCluster) -> dict[str, list[int]]:
    """Return the counts that were written for each word, in order."""
    found = defaultdict(list)
    for message in read(cluster, "counts"):
        found[message.key().decode()].append(int(message.value()))
    return found


async def check_word_count_survives_kills(
    cluster: LocalCluster, start: Callable[[], Program], *, exactly_once: bool, ready: str = ""
) -> None:
    """Kill a node while the program from `start` runs, and then restart the program without its local state. The new
    process gets no lines until its log contains `ready`."""

    def has_counted(lines: int) -> bool:
        found = counts(cluster)
        return all(max(found[word], default=0) >= lines * LINE.count(word) for word in WORDS)

    create(cluster, "lines", "counts")
    program = start()
    await asyncio.to_thread(write, cluster, "lines", RECORDS)
    await program.until(lambda: has_counted(LINES))
    writing = asyncio.to_thread(write, cluster, "lines", RECORDS)
    killed, _ = await asyncio.gather(kill_leader(cluster, "counts"), writing)
    await program.until(lambda: has_counted(2 * LINES))
    program.kill()
    await cluster.start(killed)
    program = start()
    await program.until(lambda: ready in program.log.read_text())
    await asyncio.to_thread(write, cluster, "lines", RECORDS)
    await program.until(lambda: has_counted(3 * LINES))
    program.stop()
    found = await asyncio.to_thread(counts, cluster)
    for word in WORDS:
        if exactly_once:
            assert found[word] == list(range(1, 3 * LINES * LINE.count(word) + 1))
        else:
            assert len(found[word]) < 4 * LINES * LINE.count(word), "it has begun again, and not gone on"
