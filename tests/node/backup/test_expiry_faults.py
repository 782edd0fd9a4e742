"""Whichever read of the store fails, expiry deletes no restore point that is still needed."""

from __future__ import annotations

from contextlib import suppress
from itertools import count

import pytest

from raftmq.node.backup.bucket.encoding import Key
from raftmq.node.backup.bucket.expiry import ChainExpiry
from raftmq.node.object_store.interface import ObjectStoreError
from tests.node.backup.cluster import running
from tests.support.backup.backup import produce
from tests.support.backup.bucket import MINUTE_MS
from tests.support.faulty_store import FAULTS, fail_one_read

KEY = Key(bytes(32))
OTHER_KEY = Key(bytes(31) + b"\1")


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("reason", ["has another key", "has a damaged successor"])
async def test_expiry_keeps_a_needed_chain_whichever_read_fails(bucket, fault, reason):
    source = running()
    produce(source, b"paid")
    old = await bucket.take(bucket.process(source, key=OTHER_KEY if reason == "has another key" else KEY))
    new = await bucket.take(bucket.process(source, key=KEY, full_every_ms=1))
    assert (old.history, old.chain != new.chain) == (new.history, True)
    if reason == "has a damaged successor":
        pack = next(key for key in bucket.store.objects if key.startswith(new.chain) and key != new.key)
        bucket.store.objects[pack] = bytes(len(bucket.store.objects[pack]))
    before = bucket.store.objects
    for number in count():
        bucket.store.objects = before.copy()
        with pytest.MonkeyPatch.context() as patch, suppress(ObjectStoreError):
            hits = fail_one_read(patch, bucket.store, fault, number)
            await ChainExpiry(bucket.store, KEY, bucket.problems.append).expire(old.history, bucket.now_ms + MINUTE_MS)
        assert before.items() <= bucket.store.objects.items(), hits
        if not hits:
            break
    assert number > len(before)
