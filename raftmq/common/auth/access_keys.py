"""Access keys, with which SQS and SNS clients sign each request. A key consists of an id and a secret.

Checking a signature requires the secret itself, so a verifier like that of a password is not enough. Even so, no secret
is stored. Nodes derive it when they need it:

    secret = HMAC(seed, id and user)

The metadata holds the id, the user and the name of the seed. The seed is in a file next to the certificates, outside
every data directory and backup. A node returns a secret only for an id that it has just chosen at random, so no request
can reveal a secret a second time. A key that a mirror copies to another cluster works there if that has its seed.

The file may hold several seeds, one per line. New keys use the first, and a key is valid while its seed is in the file.
"""

from __future__ import annotations

import asyncio
import base64
import hmac
import math
import re
import secrets
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Protocol

import structlog

from raftmq.common.tls.pem import CertificateError, is_world_readable, read
from raftmq.errors import PreconditionFailed, Unauthenticated, Unavailable

READ_EVERY_S = 2.0
"""How often the seed file is reread while keys are in use. A new file needs no restart."""
_SEED = re.compile(rb"[0-9a-fA-F]{64}")

_log = structlog.get_logger(__name__)


class UnknownKey(Unauthenticated):
    """The access key id does not exist, or the key was revoked."""


class AccessKey(Protocol):
    @property
    def key_id(self) -> str: ...
    @property
    def user(self) -> str: ...
    @property
    def seed(self) -> str: ...


def new_key_id() -> str:
    """Generate an access key id of 20 capitals and digits, as AWS clients expect. It has 80 random bits."""
    return "RMQK" + base64.b32encode(secrets.token_bytes(10)).decode()


def is_key_id(text: str) -> bool:
    return len(text) == 20 and text.startswith("RMQK")


def new_seed() -> bytes:
    """Generate a random seed from which access key secrets are derived, formatted as one line of the seed file."""
    return f"{secrets.token_hex(32)}\n".encode()


def derive_secret(seed: bytes, key_id: str, user: str) -> str:
    """Derive a secret of 40 capitals and digits (200 bits), which needs no escaping in ``sqs://ID:SECRET@``."""
    return base64.b32encode(hmac.digest(seed, f"secret {key_id} {user}".encode(), "sha256")[:25]).decode()


def parse_seeds(text: bytes) -> dict[str, bytes]:
    """Parse the file of seeds, which are the master secrets from which access key secrets are derived.

    Return the seeds in file order, each keyed by a fingerprint that does not reveal it. Lines that are not seeds are
    ignored.
    """
    seeds = (bytes.fromhex(line.decode()) for line in map(bytes.strip, text.splitlines()) if _SEED.fullmatch(line))
    return {hmac.digest(seed, b"name", "sha256")[:8].hex(): seed for seed in seeds}


class SeedFileCache:
    """A node's cache of the seed file, which holds the master secrets from which access key secrets are derived.

    `file` is None if the cluster has no certificates, and therefore no seed file.
    """

    def __init__(self, file: Path | None = None, clock: Callable[[], float] = time.monotonic) -> None:
        self._file = file
        self._clock = clock
        self._seeds: Mapping[str, bytes] = {}
        self._read_at = -math.inf
        self._read_lock = asyncio.Lock()
        self._logged_missing_seeds: set[str] = set()
        """The missing seeds that were logged already."""

    async def by_name(self) -> Mapping[str, bytes]:
        if self._file is not None and self._is_stale():
            async with self._read_lock:
                if self._is_stale():
                    self._seeds = await asyncio.to_thread(self._read, self._file)
                    self._read_at = self._clock()
        return self._seeds

    async def for_new_keys(self) -> tuple[str, bytes]:
        """Return the fingerprint and value of the master secret (seed) to use for new access keys.

        Raises PreconditionFailed if this node has no seed.
        """
        if self._file is None:
            raise PreconditionFailed(
                "cannot create an access key: cluster.yml has no 'tls:' section, so this cluster accepts any access key"
            )
        self._read_at = -math.inf  # the file may have been written just before this request
        for first in (await self.by_name()).items():
            return first
        raise PreconditionFailed(
            f"the controller's leader cannot read the master secret (seed) for SQS access keys in {self._file}: "
            "'raftmq certs create' writes that file; copy it to all nodes"
        )

    async def secret(self, key: AccessKey) -> str:
        """Derive a key's secret. Raises Unavailable if this node lacks the seed, since another node may have it."""
        seed = (await self.by_name()).get(key.seed)
        if seed is None:
            if key.seed not in self._logged_missing_seeds:
                self._logged_missing_seeds.add(key.seed)
                _log.warning("the seed of an access key is missing", key=key.key_id, file=str(self._file))
            raise Unavailable(
                f"this node lacks the seed (master secret) from which access key {key.key_id} is derived: see the "
                "node's log"
            )
        return derive_secret(seed, key.key_id, key.user)

    def _is_stale(self) -> bool:
        return self._clock() - self._read_at >= READ_EVERY_S

    def _read(self, file: Path) -> Mapping[str, bytes]:
        try:
            seeds = parse_seeds(read(file))
        except CertificateError:
            return {}
        if seeds != self._seeds:
            self._logged_missing_seeds = set()
            if is_world_readable(file):
                _log.warning("every user of this machine can read the seed of access keys", file=str(file))
        return seeds
