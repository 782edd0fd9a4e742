"""An object store in a bucket that speaks S3's protocol. It needs obstore, which the ``s3`` extra installs."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING

import obstore.store
from obstore import exceptions

from raftmq.common.secret_files import read_secret_file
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
    from obstore.store import ClientConfig, S3Config

    from raftmq.node.object_store.options import StoreOptions

RETRIES = 3
CONNECT_TIMEOUT_S = 5.0
IDLE_CONNECTIONS_MAX, IDLE_TIMEOUT_S = 16, 10.0
"""So many connections stay open between requests, for so long. By default, all that a burst opened would stay."""
CHUNK_BYTES = 256 * 1024
"""A download must receive this much within each timeout."""
_STATUS = re.compile(r"status code: (\d{3})")
_CODE = re.compile(r"<Code>(\w+)</Code>")
_BAD_CREDENTIALS = {"ExpiredToken", "InvalidToken", "TokenRefreshRequired"}
_BAD_CERTIFICATE = re.compile(r"(?:InvalidCertificate\(\s*|invalid peer certificate: )(\w+)")
_EXPLANATIONS = {
    "RequestTimeTooSkewed": "this machine's clock differs too much from the store's: correct the clock",
    "InvalidObjectState": "the object is archived: restore it in the store, and remove the lifecycle rule",
}
_TEMPORARY = {"RequestTimeout", "OperationAborted", "IncompleteBody"}


class _RangeBeyondEnd(ObjectStoreError):
    """The requested range begins at or after the end of the object."""


class S3Store:
    """An `ObjectStore` below a prefix of a bucket. Create it after any fork, because obstore starts threads."""

    def __init__(self, bucket: str, prefix: str, options: StoreOptions) -> None:
        self._url = f"s3://{bucket}/{prefix}".rstrip("/")
        self._timeout_s = options.timeout_s
        timeout = timedelta(seconds=options.timeout_s)
        self._upload_bytes_per_s = options.upload_bytes_per_s or inf
        client: ClientConfig = {
            "allow_http": options.endpoint.startswith("http://"),
            "connect_timeout": min(timeout, timedelta(seconds=CONNECT_TIMEOUT_S)),
            "timeout": timedelta(days=1),  # It would limit the total time. `_request` sets the deadlines.
            "pool_max_idle_per_host": str(IDLE_CONNECTIONS_MAX),
            "pool_idle_timeout": timedelta(seconds=IDLE_TIMEOUT_S),
        }
        if options.ca_bundle:
            client["root_certificate"] = _read_ca_bundle(options.ca_bundle)
        try:
            self._store = obstore.store.S3Store(
                bucket,
                prefix=prefix or None,
                config=_config(options),
                client_options=client,
                retry_config={"max_retries": RETRIES, "retry_timeout": timeout},
            )
        except (exceptions.BaseError, ValueError) as error:
            raise StoreMisconfigured(f"{self._url} cannot be opened: {_error_first_line(error)}") from error

    @property
    def url(self) -> str:
        return self._url

    async def put(self, key: str, data: bytes) -> None:
        async with self._request(check_key(key), StoreMisconfigured, len(data) / self._upload_bytes_per_s):
            await self._store.put_async(key, data, use_multipart=False)

    async def get(self, key: str, start: int = 0, length: int | None = None) -> bytes:
        """A download that breaks off continues where it stopped, for as long as each attempt receives something."""
        chunks: list[bytes] = []
        while True:
            before = sum(map(len, chunks))
            try:
                with suppress(_RangeBeyondEnd):
                    await self._download(check_key(key), start + before, length and length - before, chunks)
                return b"".join(chunks)[:length]
            except StoreUnavailable:
                if sum(map(len, chunks)) == before:
                    raise

    async def _download(self, key: str, start: int, length: int | None, chunks: list[bytes]) -> None:
        options: GetOptions = {}
        if length is not None:
            options["range"] = (start, start + max(length, 1))  # HTTP has no empty range.
        elif start:
            options["range"] = {"offset": start}
        async with self._request(key):
            stream = (await self._store.get_async(key, options=options)).stream(CHUNK_BYTES)
        while True:
            async with self._request(key):
                if (chunk := await anext(aiter(stream), None)) is None:
                    return
            chunks.append(bytes(chunk))

    async def list(self, prefix: str = "", after: str = "") -> tuple[ObjectInfo, ...]:
        folder = check_key(prefix.removesuffix("/")) if prefix else None
        pages = self._store.list(folder, offset=after or None, chunk_size=1000)
        objects: list[ObjectInfo] = []
        while True:
            async with self._request(prefix, if_not_found=StoreMisconfigured):  # Each page has its own deadline.
                page = await anext(aiter(pages), None)
            if page is None:
                return tuple(sorted(objects, key=lambda info: info.key))
            objects += [ObjectInfo(meta["path"], meta["size"]) for meta in page]

    async def copy(self, source: str, target: str) -> None:
        async with self._request(check_key(source)):
            await self._store.copy_async(source, check_key(target))

    async def delete(self, key: str) -> None:
        with suppress(ObjectMissing):
            async with self._request(check_key(key)):
                await self._store.delete_async(key)

    @asynccontextmanager
    async def _request(
        self, key: str, if_not_found: type[ObjectStoreError] = ObjectMissing, extra_s: float = 0
    ) -> AsyncIterator[None]:
        """Limit the time of a request, including its retries, and translate its errors."""
        place = f"{self._url}/{key}".rstrip("/")
        try:
            async with asyncio.timeout(timeout_s := self._timeout_s + extra_s):
                yield
        except TimeoutError:
            raise StoreUnavailable(f"{place}: the store did not respond within {timeout_s:g} s", key) from None
        except (exceptions.BaseError, OSError) as error:
            kind, problem = _classify_error(error, if_not_found)
            raise kind(f"{place}: {problem}", key) from error


def _config(options: StoreOptions) -> S3Config:
    config: S3Config = {"region": options.region, "disable_bulk_delete": True}
    config["checksum_algorithm"] = "SHA256"  # A bucket with Object Lock rejects a PUT without a checksum.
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


def _read_ca_bundle(path: str) -> bytes:
    try:
        content = read_secret_file(Path(path), "replace").encode()
    except OSError as error:
        raise StoreMisconfigured(f"AWS_CA_BUNDLE names {path}, which cannot be read: {error.strerror}") from error
    if b"-----BEGIN CERTIFICATE-----" not in content:
        raise StoreMisconfigured(f"AWS_CA_BUNDLE names {path}, which holds no certificate in PEM format")
    return content


def _classify_error(error: Exception, if_not_found: type[ObjectStoreError]) -> tuple[type[ObjectStoreError], str]:
    """Classify an error of obstore. It reports most responses as GenericError, with the status only in the text."""
    status = int(match[1]) if (match := _STATUS.search(str(error))) else 0
    code = match[1] if (match := _CODE.search(str(error))) else ""
    if code in _EXPLANATIONS:
        return StoreMisconfigured, f"{_EXPLANATIONS[code]} ({code})"
    if match := _BAD_CERTIFICATE.search(str(error)):
        problem = f"the store's certificate is not trusted ({match[1]})"
        return (
            StoreMisconfigured,
            f"{problem}: check the endpoint and the clock, or name its authority in AWS_CA_BUNDLE",
        )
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
        return StoreMisconfigured, f"the store rejected the request: {_error_first_line(error)}"
    return StoreUnavailable, f"the store is unavailable: {_error_first_line(error)}"


def _error_first_line(error: Exception) -> str:
    return str(error).partition("\n")[0]
