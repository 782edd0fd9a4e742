"""All object stores behave alike, and name the cause of a failure."""

from __future__ import annotations

import asyncio
import gc
import os
import secrets
import signal
import threading
import weakref
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftmq.node.object_store.directory import THREADS, DirectoryStore
from raftmq.node.object_store.interface import (
    AccessDenied,
    ObjectInfo,
    ObjectMissing,
    ObjectStore,
    ObjectStoreError,
    StoreMisconfigured,
    StoreUnavailable,
)
from raftmq.node.object_store.opening import open_store, probe
from raftmq.node.object_store.options import StoreOptions
from raftmq.testing.seaweedfs import BUCKET, READER_KEY_ID, SeaweedFs
from raftmq.testing.sim.world.object_store import SimObjectStore, StoreFaults

pytestmark = pytest.mark.extended

UNUSED = StoreOptions("http://127.0.0.1:1", access_key_id="id", secret_access_key="hidden")
"""Options for stores that get no request."""


@pytest.fixture(params=["directory", "simulated", "s3"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> ObjectStore:
    if request.param == "s3":
        return open_store(f"s3://{BUCKET}/{secrets.token_hex(4)}/", request.getfixturevalue("seaweedfs").options)
    if request.param == "directory":
        return open_store(str(tmp_path / "new/store"), StoreOptions(), create=True)
    return SimObjectStore(Random(1))


async def test_objects_are_stored_read_listed_copied_and_deleted(store: ObjectStore) -> None:
    await probe(store, write=True)
    await store.put("a/b/c", b"0123456789")
    await store.put("ab/empty", b"")
    await store.copy("a/b/c", "a/d")
    ranges = [(0, None), (2, 3), (7, None), (8, 100), (10, 1), (20, None), (3, 0)]
    assert [await store.get("a/d", *one) for one in ranges] == [b"0123456789", b"234", b"789", b"89", b"", b"", b""]
    assert await store.list("a") == await store.list("a/") == (ObjectInfo("a/b/c", 10), ObjectInfo("a/d", 10))
    assert await store.list("a", after="a/b/c") == (ObjectInfo("a/d", 10),)
    for key in ("a/b/c", "a/b/c", "a/d"):
        await store.delete(key)
    assert await store.list() == (ObjectInfo("ab/empty", 0),)
    assert await store.get("ab/empty") == b""


async def test_burst_of_s3_requests_leaves_few_connections_open(seaweedfs: SeaweedFs) -> None:
    from raftmq.node.object_store.s3 import IDLE_CONNECTIONS_MAX  # It needs the optional package obstore.

    store = open_store(f"s3://{BUCKET}/{secrets.token_hex(4)}/", seaweedfs.options)
    await store.put("a", b"x")
    before = len(os.listdir("/dev/fd"))
    await asyncio.gather(*(store.get("a") for _ in range(4 * IDLE_CONNECTIONS_MAX)))
    async with asyncio.timeout(30):
        while len(os.listdir("/dev/fd")) > before + IDLE_CONNECTIONS_MAX:  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def test_missing_object_error_has_the_key_and_is_not_retriable(store: ObjectStore) -> None:
    with pytest.raises(ObjectMissing) as caught:
        await store.get("a/missing", 1, 2)
    assert (caught.value.key, caught.value.retriable) == ("a/missing", False)


@pytest.mark.parametrize("key", ["", "/a", "../a", "a//b", "a/.b", "a\n"])
async def test_object_key_cannot_escape_the_store(store: ObjectStore, key: str) -> None:
    with pytest.raises(ValueError):
        await store.put(key, b"")


@pytest.mark.parametrize(
    "bucket, changes, expected",
    [
        ("misspelled", {}, StoreMisconfigured),
        (BUCKET, {"access_key_id": "unknown"}, AccessDenied),
        (BUCKET, {"secret_access_key": "wrong"}, AccessDenied),
        (BUCKET, {"access_key_id": READER_KEY_ID}, AccessDenied),
        (BUCKET, {"access_key_id": "", "secret_access_key": ""}, AccessDenied),
    ],
)
async def test_s3_probe_reports_a_wrong_bucket_credentials_or_permission(
    seaweedfs: SeaweedFs, bucket: str, changes: dict[str, str], expected: type[Exception], monkeypatch
) -> None:
    monkeypatch.setenv("AWS_METADATA_ENDPOINT", seaweedfs.endpoint)
    with pytest.raises(expected):
        await probe(open_store(f"s3://{bucket}/p", replace(seaweedfs.options, **changes)), write=True)


async def test_request_to_a_hung_s3_server_fails_retriably_at_the_deadline(seaweedfs: SeaweedFs) -> None:
    store = open_store(f"s3://{BUCKET}", replace(seaweedfs.options, timeout_s=0.1))
    os.kill(seaweedfs.pid, signal.SIGSTOP)
    try:
        # The server's threads run on until each has seen the signal.
        await asyncio.to_thread(os.waitid, os.P_PID, seaweedfs.pid, os.WSTOPPED | os.WNOWAIT)
        with pytest.raises(StoreUnavailable) as caught:
            await store.get("a")
    finally:
        os.kill(seaweedfs.pid, signal.SIGCONT)
    assert caught.value.retriable


async def test_file_system_object_store_whose_directory_is_gone_raises_unavailable_instead_of_being_empty(
    tmp_path: Path,
) -> None:
    store = open_store(f"file://{tmp_path}/store", StoreOptions(), create=True)
    (tmp_path / "store").rmdir()
    for request in (store.get("a"), store.list(), store.put("a/b", b""), store.delete("a")):
        with pytest.raises(StoreUnavailable):
            await request


async def test_hung_file_system_object_store_frees_the_memory_of_queued_writes_that_time_out(
    tmp_path: Path, monkeypatch
) -> None:
    class Data(bytearray):
        """Bytes that allow a weak reference."""

    store = DirectoryStore(tmp_path, timeout_s=0.02)
    mounted = threading.Event()
    kept = []
    monkeypatch.setattr(store, "_put", lambda path, data: mounted.wait())

    async def put() -> None:
        kept.append(weakref.ref(data := Data()))
        with pytest.raises(StoreUnavailable):
            await store.put("a", data)

    try:
        await asyncio.gather(*(put() for _ in range(3 * THREADS)))
        gc.collect()
        assert sum(data() is not None for data in kept) == THREADS
    finally:
        mounted.set()
    monkeypatch.setattr(store, "_timeout_s", 60)
    assert await store.list() == ()


async def test_file_system_object_store_fsyncs_the_file_and_then_its_parent_directories(
    tmp_path: Path, monkeypatch
) -> None:
    synced: list[Path] = []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append(Path(os.readlink(f"/proc/self/fd/{fd}"))))
    await open_store(str(tmp_path), StoreOptions()).put("a/b", b"data")
    assert synced[0].name.startswith(".b")
    assert synced[1:] == [tmp_path / "a", tmp_path]


@pytest.mark.parametrize(
    "url", ["", "gs://b/p", "s3://", "s3:/b", "s3://k:s@b/p", "s3://b/../p", "s3://b/p?x", "/no/dir"]
)
def test_invalid_object_store_url_is_rejected(url: str) -> None:
    with pytest.raises(StoreMisconfigured):
        open_store(url, UNUSED)


@given(st.sampled_from(["", "s3://", "s3://b/", "file://"]), st.text(max_size=20))
def test_arbitrary_object_store_url_opens_or_raises_a_store_error(start: str, rest: str) -> None:
    with suppress(ObjectStoreError):
        open_store(start + rest, UNUSED)


def test_store_options_hide_secrets_and_disable_cloud_credentials_by_default() -> None:
    assert "hidden" not in repr(UNUSED)
    assert not StoreOptions.from_environment({}).cloud_credentials
    assert StoreOptions.from_environment({"RAFTMQ_CLOUD_CREDENTIALS": "true"}).cloud_credentials


async def test_simulated_object_store_injects_read_listing_and_put_faults() -> None:
    store = SimObjectStore(Random(1), timeout_s=0)
    await store.put("a", b"data")
    for faults in (StoreFaults(short_reads=1), StoreFaults(altered_reads=1)):
        store.faults = faults
        assert await store.get("a") != b"data"
    store.faults = StoreFaults(stale_listings=1, lost_puts=1)
    await store.put("lost", b"")
    assert await store.list() == ()
    store.faults = StoreFaults(late_puts=1)
    with pytest.raises(StoreUnavailable):
        await store.put("late", b"")
    await asyncio.sleep(0)
    assert store.objects.keys() == {"a", "late"}
