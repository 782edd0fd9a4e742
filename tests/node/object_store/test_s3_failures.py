"""The S3 store against a local server that is slow, or rejects requests as real stores do."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from raftmq.node.object_store.interface import AccessDenied, ObjectStore, StoreMisconfigured
from raftmq.node.object_store.opening import open_store, probe
from raftmq.node.object_store.options import StoreOptions
from raftmq.testing.sim.world.object_store import SimObjectStore
from tests.clock import LoopClock

HEADERS = {"ETag": '"1"', "Last-Modified": "Tue, 01 Dec 2026 00:00:00 GMT"}


@asynccontextmanager
async def serving(handle: Callable[[Any], Awaitable[web.StreamResponse]], **options: Any) -> AsyncIterator[ObjectStore]:
    async with RawTestServer(handle, host="127.0.0.1") as server:
        endpoint = f"http://127.0.0.1:{server.port}"
        yield open_store("s3://b/p", StoreOptions(endpoint, access_key_id="id", secret_access_key="key", **options))


async def test_s3_upload_sends_a_checksum_and_scales_its_timeout_with_its_size() -> None:
    clock = LoopClock()
    checksums = []

    async def handle(request: web.BaseRequest) -> web.Response:
        checksums.append(request.headers.get("x-amz-checksum-sha256"))
        clock.advance(500)
        await request.read()
        return web.Response(headers=HEADERS)

    async with serving(handle, upload_bytes_per_s=1) as store:
        await store.put("a", bytes(1_000))
    assert len(checksums) == 1
    assert checksums[0]


async def test_interrupted_s3_download_resumes_where_it_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftmq.node.object_store.s3.RETRIES", 0)
    data = Random(1).randbytes(2_000_000)
    starts = []

    async def handle(request: web.BaseRequest) -> web.StreamResponse:
        starts.append(start := request.http_range.start)
        span = {"Content-Range": f"bytes {start}-{len(data) - 1}/{len(data)}", "Content-Length": str(len(data) - start)}
        response = web.StreamResponse(status=206, headers=HEADERS | span)
        response.force_close()
        await response.prepare(request)
        await response.write(data[start : start + 900_000])
        return response

    async with serving(handle) as store:
        assert await store.get("a", 0, len(data)) == data
    assert starts == sorted(set(starts))


@pytest.mark.parametrize("code", ["RequestTimeTooSkewed", "InvalidObjectState"])
async def test_s3_clock_skew_and_archived_object_errors_are_not_access_denied(code: str) -> None:
    async def handle(_: web.BaseRequest) -> web.Response:
        return web.Response(status=403, text=f"<Error><Code>{code}</Code></Error>")

    async with serving(handle) as store:
        with pytest.raises(StoreMisconfigured, match=code):
            await store.get("a")


@pytest.mark.parametrize("content", [None, b"no certificate"])
def test_unusable_s3_ca_bundle_is_rejected(tmp_path: Path, content: bytes | None) -> None:
    if content is not None:
        (tmp_path / "ca.pem").write_bytes(content)
    keys = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "key", "AWS_ENDPOINT_URL": "https://127.0.0.1:1"}
    with pytest.raises(StoreMisconfigured, match="AWS_CA_BUNDLE"):
        open_store("s3://b", StoreOptions.from_environment(keys | {"AWS_CA_BUNDLE": str(tmp_path / "ca.pem")}))


async def test_object_store_access_check_passes_without_delete_permission_if_deletes_are_optional() -> None:
    class AppendOnly(SimObjectStore):
        async def delete(self, key: str) -> None:
            raise AccessDenied("no deletion", key)

    await probe(AppendOnly(Random(1)), write=True, must_delete=False)
    with pytest.raises(AccessDenied):
        await probe(AppendOnly(Random(1)), write=True)
