"""Fills a database, reads it back, and flips bits."""

from __future__ import annotations

import os
from pathlib import Path
from random import Random

from raftmq.node.io_interfaces import PutState, StateKind
from raftmq.node.storage.rocksdb_store import RocksStore
from tests.node.storage.build import EVERYTHING, GENERATION, GROUP, LogBuilder, put, put_row

ENTRIES = 100


def fill(store: RocksStore) -> None:
    rng = Random(1)
    log = LogBuilder()
    entries = [log.data(payload=rng.randbytes(rng.choice([50, 3000]))) for _ in range(ENTRIES)]
    state = [PutState(GENERATION, StateKind.APPLIED, b"%05d" % key, rng.randbytes(200)) for key in range(1000)]
    store.write([put_row(GROUP, GENERATION), put(entries, GENERATION), *state])
    store.sync()


def content(store: RocksStore) -> object:
    entries = store.read_entries(GENERATION, 1, ENTRIES, EVERYTHING)
    batches = store.read_batches(GENERATION, 0, entries[-1].next_offset, EVERYTHING)
    values = store.state_values(GENERATION, StateKind.APPLIED, [b"%05d" % key for key in range(0, 1000, 7)])
    return store.replicas(), entries, batches, values, list(store.state(GENERATION, StateKind.APPLIED))


def flip(path: Path, at: int) -> None:
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, at)[0] ^ 1 << at % 8]), at)


def flipped(data: bytes, bits: list[int]) -> bytes:
    result = bytearray(data)
    for bit in bits:
        result[bit // 8] ^= 1 << bit % 8
    return bytes(result)
