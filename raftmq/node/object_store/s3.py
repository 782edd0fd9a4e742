"""An object store in a bucket that speaks S3's protocol. It needs obstore, which the ``s3`` extra installs."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from typing import TYPE_CHECKING

import obstore.store
from obstore import exceptions

from raftmq.node.object_store.interface import (
    AccessDenied,
    ObjectInfo,
    ObjectMissing,
    ObjectStoreError,
    StoreMisconfigured,
    StoreUnavailable,
    check_key,
)

if TYPE_CHECKING:
    from obstore import GetOptions
    from obstore.store import S3Config

    from raftmq.node.object_store.opening import StoreOptions

RETRIES = 3
CONNECT_TIMEOUT_S = 5.0
IDLE_CONNECTIONS_MAX, IDLE_TIMEOUT_S = 16, 10.0
"""So many connections stay open between requests, for so long. By default, all that a burst opened would stay."""
_STATUS = re.compile(r"status code: (\d{3})")
_CODE = re.compile(r"<Code>(\w+)</Code>")
_BAD_CREDENTIALS = {"ExpiredToken", "InvalidToken", "TokenRefreshRequired"}
_TEMPORARY = {"RequestTimeout", "OperationAborted", "IncompleteBody"}


class _RangeBeyondEnd(ObjectStoreError):
    """The requested range begins at or after the end of the object."""


class S3Store:
    """An `ObjectStore` below a prefix of a bucket. Create it after any fork, because obstore starts threads."""

    def __init__(self, bucket: str, prefix: str, options: StoreOptions) -> None:
        self._url, self._timeout_s = f"s3://{bucket}/{prefix}".rstrip("/"), options.timeout_s
        timeout = timedelta(seconds=options.timeout_s)
        try:
            self._store = obstore.store.S3Store(
                bucket,
                prefix=prefix or None,
                config=_config(options),
                client_options={
                    "allow_http": options.endpoint.startswith("http://"),
                    "connect_timeout": min(timeout, timedelta(seconds=CONNECT_TIMEOUT_S)),
                    "timeout": timeout,
                    "pool_max_idle_per_host": str(IDLE_CONNECTIONS_MAX),
                    "pool_idle_timeout": timedelta(seconds=IDLE_TIMEOUT_S),
                },
                retry_config={"max_retries": RETRIES, "retry_timeout": timeout},
            )
        except (exceptions.BaseError, ValueError) as error:
            raise StoreMisconfigured(f"{self._url} cannot be opened: {_summary(error)}") from error

    @property
    def url(self) -> str:
        return self._url

    async def put(self, key: str, data: bytes) -> None:
        async with self._request(check_key(key), if_not_found=StoreMisconfigured):
            await self._store.put_async(key, data, use_multipart=False)

    async def get(self, key: str, start: int = 0, length: int | None = None) -> bytes:
        options: GetOptions = {}
        if length is not None:
            options["range"] = (start, start + max(length, 1))  # HTTP has no empty range.
        elif start:
            options["range"] = {"offset": start}
        with suppress(_RangeBeyondEnd):
            async with self._request(check_key(key)):
                response = await self._store.get_async(key, options=options)
                return bytes(await response.bytes_async())[:length]
        return b""

    async def list(self, prefix: str = "") -> tuple[ObjectInfo, ...]:
        pages = self._store.list(check_key(prefix.removesuffix("/")) if prefix else None, chunk_size=1000)
        found: list[ObjectInfo] = []
        while True:
            async with self._request(prefix, if_not_found=StoreMisconfigured):  # Each page has its own deadline.
                page = await anext(aiter(pages), None)
            if page is None:
                return tuple(sorted(found, key=lambda info: info.key))
            found += [ObjectInfo(meta["path"], meta["size"]) for meta in page]

    async def copy(self, source: str, target: str) -> None:
        async with self._request(check_key(source)):
            await self._store.copy_async(source, check_key(target))

    async def delete(self, key: str) -> None:
        with suppress(ObjectMissing):
            async with self._request(check_key(key)):
                await self._store.delete_async(key)

    @asynccontextmanager
    async def _request(self, key: str, if_not_found: type[ObjectStoreError] = ObjectMissing) -> AsyncIterator[None]:
        """Limit the time of a request, including its retries, and translate its errors."""
        place = f"{self._url}/{key}".rstrip("/")
        try:
            async with asyncio.timeout(self._timeout_s):
                yield
        except TimeoutError:
            raise StoreUnavailable(f"{place}: the store did not respond within {self._timeout_s:g} s", key) from None
        except (exceptions.BaseError, OSError) as error:
            kind, problem = _diagnose(error, if_not_found)
            raise kind(f"{place}: {problem}", key) from error


def _config(options: StoreOptions) -> S3Config:
    config: S3Config = {"region": options.region, "disable_bulk_delete": True}
    if options.endpoint:
        config["endpoint"] = options.endpoint
        # obstore reads the environment too, and prefers AWS_ENDPOINT_URL_S3 to "endpoint".
        config["aws_endpoint_url_s3"] = options.endpoint
    if options.access_key_id and options.secret_access_key:
        config["access_key_id"], config["secret_access_key"] = options.access_key_id, options.secret_access_key
        if options.session_token:
            config["session_token"] = options.session_token
    elif not options.cloud_credentials:  # Without keys, obstore would ask the cloud's metadata service.
        raise AccessDenied(
            "there are no credentials for the bucket: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or set "
            "RAFTMQ_CLOUD_CREDENTIALS=true to use the role of this machine or container"
        )
    return config


def _diagnose(error: Exception, if_not_found: type[ObjectStoreError]) -> tuple[type[ObjectStoreError], str]:
    """Classify an error of obstore. It reports most responses as GenericError, with the status only in the text."""
    status = int(found[1]) if (found := _STATUS.search(str(error))) else 0
    code = found[1] if (found := _CODE.search(str(error))) else ""
    is_denied = isinstance(error, exceptions.PermissionDeniedError | exceptions.UnauthenticatedError)
    if is_denied or status in (401, 403) or code in _BAD_CREDENTIALS:
        return AccessDenied, f"access is denied ({code or status}): check the keys and their permissions"
    if isinstance(error, FileNotFoundError) or status == 404:
        if code == "NoSuchBucket" or if_not_found is StoreMisconfigured:
            return StoreMisconfigured, "the bucket does not exist: check its name and the endpoint"
        return ObjectMissing, "the object does not exist"
    if status == 416:
        return _RangeBeyondEnd, ""
    if "redirect without LOCATION" in str(error) or code in ("PermanentRedirect", "AuthorizationHeaderMalformed"):
        return StoreMisconfigured, "the bucket is in another region: set AWS_REGION"
    if 400 <= status < 500 and status not in (408, 409, 429) and code not in _TEMPORARY:
        return StoreMisconfigured, f"the store rejected the request: {_summary(error)}"
    return StoreUnavailable, f"the store is unavailable: {_summary(error)}"


def _summary(error: Exception) -> str:
    return str(error).partition("\n")[0]
