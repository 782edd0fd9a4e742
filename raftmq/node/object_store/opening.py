"""Opens an object store from a URL, and checks that it can be used."""

from __future__ import annotations

import re
import secrets
from contextlib import nullcontext, suppress
from pathlib import Path

from raftmq.node.object_store.directory import DirectoryStore
from raftmq.node.object_store.interface import (
    AccessDenied,
    ObjectMissing,
    ObjectStore,
    StoreMisconfigured,
    StoreUnavailable,
    check_key,
)
from raftmq.node.object_store.options import StoreOptions
from raftmq.node.storage.sync_checkpoint import sync_directory

PROBES = "probes"
"""The folder in which `probe` writes its temporary object."""
_SCHEME = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*):/")
_S3_URL = re.compile(r"s3://([A-Za-z0-9][A-Za-z0-9._-]*)(?:/([^?#]*))?")
_ENDPOINT = re.compile(r"https?://(?:[A-Za-z0-9._-]+|\[[0-9A-Fa-f:]+\])(?::([0-9]{1,5}))?(?:/[A-Za-z0-9._/-]*)?")
_REGION = re.compile(r"[A-Za-z0-9_-]+")


def is_url(location: str) -> bool:
    """Whether `location` begins with a scheme, and so is not meant as a path."""
    return _SCHEME.match(location) is not None


def open_store(location: str, options: StoreOptions, *, create: bool = False) -> ObjectStore:
    """Open ``s3://bucket/prefix``, ``file:///path`` or a path. No request is sent: see `probe`.

    With `create`, a missing directory is created. Buckets never are. Raises StoreMisconfigured and AccessDenied.
    """
    if location.startswith("s3:"):
        return _open_bucket(location, options)
    if location.startswith("file:///"):
        location = location.removeprefix("file://")
    if is_url(location) or not location or "\0" in location:
        raise StoreMisconfigured("the location must be s3://BUCKET/PREFIX, file:///PATH or the path of a directory")
    return _open_directory(Path(location), options, create)


def _open_bucket(url: str, options: StoreOptions) -> ObjectStore:
    if (match := _S3_URL.fullmatch(url)) is None:  # The message omits the URL, which may contain a password.
        raise StoreMisconfigured("the URL must have the form s3://BUCKET/PREFIX, without credentials or a query")
    bucket = match[1]
    prefix = (match[2] or "").rstrip("/")
    try:
        check_key(prefix or bucket)
    except ValueError:
        raise StoreMisconfigured(f"no part of the prefix {prefix!r} may be empty or begin with a dot") from None
    endpoint = _ENDPOINT.fullmatch(options.endpoint)
    if options.endpoint and (endpoint is None or int(endpoint[1] or 0) > 65_535):
        raise StoreMisconfigured("the endpoint must have the form https://HOST[:PORT] or http://HOST[:PORT]")
    if not _REGION.fullmatch(options.region):
        raise StoreMisconfigured(f"{options.region!r} is not the name of a region, such as us-east-1")
    if not all(text.isascii() and text.isprintable() for text in (options.access_key_id, options.session_token)):
        raise AccessDenied("the access key id or the session token contains an invalid character")
    try:
        from raftmq.node.object_store.s3 import S3Store
    except ImportError as error:
        raise StoreMisconfigured("buckets need the package obstore: pip install obstore") from error
    return S3Store(bucket, prefix, options)


def _open_directory(root: Path, options: StoreOptions, create: bool) -> ObjectStore:
    try:
        for folder in reversed([root, *root.parents]) if create else ():
            if not folder.exists():
                folder.mkdir(mode=0o700, exist_ok=True)
                sync_directory(folder.parent)
        if not root.is_dir():
            raise StoreMisconfigured(f"there is no directory {root}")
    except PermissionError as error:
        raise AccessDenied(f"access to {root} is denied") from error
    except OSError as error:
        raise StoreMisconfigured(f"{root} cannot be used as a directory: {error.strerror}") from error
    return DirectoryStore(root, options.timeout_s)


async def probe(store: ObjectStore, *, write: bool, must_delete: bool = True) -> None:
    """Check that the store can be listed and, with `write`, that an object can be stored, read back and deleted.
    Without `must_delete`, the object may stay.

    The listing comes first, because some servers create a missing bucket on the first write. Raises ObjectStoreError.
    """
    await store.list(PROBES)
    if not write:
        return
    key = f"{PROBES}/{secrets.token_hex(8)}"
    data = secrets.token_bytes(32)
    await store.put(key, data)
    try:
        read_back = await store.get(key)
    except ObjectMissing:
        read_back = b""
    with nullcontext() if must_delete else suppress(AccessDenied, StoreMisconfigured):
        await store.delete(key)
    if read_back != data:
        raise StoreUnavailable(f"{store.url} did not return the object that it had just stored", key)
