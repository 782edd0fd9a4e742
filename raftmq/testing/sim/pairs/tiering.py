"""The object store of runs with a tiered topic: its configuration, and its faults."""

from __future__ import annotations

from functools import partial
from random import Random

from raftmq.config.models import TieredStorage
from raftmq.testing.sim.world.object_store import SimObjectStore, StoreFaults
from raftmq.testing.sim.world.process import EventQueue

CONFIG = TieredStorage(
    url="s3://sim", segment_bytes=600, segment_ms=100, cache_bytes=4_000, delete_delay_ms=200, sweep_interval_ms=150
)
TIMEOUT_S = 0.2


def schedule_faults(store: SimObjectStore, agenda: EventQueue, rng: Random, micros: int) -> None:
    """Let the store pass through a few states, such as an outage or expired credentials, and recover after `micros`."""

    def change(faults: StoreFaults, latency_s: float) -> None:
        store.faults = faults
        store.latency_s = latency_s

    store.timeout_s, usual_s = TIMEOUT_S, store.latency_s
    for _ in range(rng.randint(1, 4)):
        flaky = StoreFaults.with_rate(rng.choice((0.0, 0.02, 0.1)))
        broken = rng.choice((StoreFaults(is_down=True), StoreFaults(denies_access=True), StoreFaults(hangs=1.0)))
        faults, latency_s = broken if rng.random() < 0.25 else flaky, rng.choice((usual_s, usual_s, 0.05))
        agenda.after(rng.randrange(micros), partial(change, faults, latency_s))
    agenda.after(micros, partial(change, StoreFaults(), usual_s))
