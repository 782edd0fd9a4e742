"""Verifies passwords against the hashes that were imported from RabbitMQ. This module does no I/O.

RabbitMQ stores ``salt + hash(salt + password)`` with a salt of four bytes, which is cheap to attack by guessing. The
cluster never receives that hash. The importer derives a SCRAM-SHA-256 verifier from it, as if the digest were the
password, and a login computes the same two steps from the password. That takes as long as for any other user.

The verifier has a mechanism name of its own, so a SCRAM exchange never finds it. Someone who has the exported file can
therefore not log in with the digest, and a node of an earlier release rejects the verifier instead of misreading it.
An imported user can use every login that sends the password, but can use SCRAM only after a password change.
"""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Mapping
from dataclasses import replace

from raftmq.common.auth import scram
from raftmq.common.auth.scram import Verifier

MECHANISMS: Mapping[str, str] = {"RABBITMQ-SHA-256": "sha256", "RABBITMQ-SHA-512": "sha512", "RABBITMQ-MD5": "md5"}
"""The mechanism names of imported verifiers, with RabbitMQ's hash function. The names are on disk."""
_SCRAM = "SCRAM-SHA-256"
SALT_BYTES = 4


def make_verifiers(algorithm: str, password_hash: bytes) -> tuple[Verifier, ...]:
    """Derive the verifier of a decoded ``password_hash``. `algorithm` is "sha256", "sha512" or "md5".

    The verifier's salt begins with RabbitMQ's, which a login needs to compute the digest.
    """
    (mechanism,) = (name for name, function in MECHANISMS.items() if function == algorithm)
    salt = password_hash[:SALT_BYTES]
    digest = password_hash[SALT_BYTES:]
    verifier = scram.make_verifier(_SCRAM, digest.hex(), salt + secrets.token_bytes(scram.SALT_BYTES))
    return (replace(verifier, mechanism=mechanism),)


def matches(verifier: Verifier, password: str) -> bool:
    """Return whether `password` matches an imported verifier. This takes some milliseconds by design."""
    digest = _salted_password_hash(MECHANISMS[verifier.mechanism], verifier.salt, password)
    return scram.matches(replace(verifier, mechanism=_SCRAM), digest.hex())


def is_derived_from(verifier: Verifier, password_hash: bytes) -> bool:
    """Return whether an imported verifier was made from this decoded ``password_hash``."""
    return scram.matches(replace(verifier, mechanism=_SCRAM), password_hash[SALT_BYTES:].hex())


def is_hash_of(algorithm: str, password_hash: bytes, password: str) -> bool:
    """Return whether a decoded RabbitMQ ``password_hash`` is the hash of `password`, which is publicly known."""
    return password_hash[SALT_BYTES:] == _salted_password_hash(algorithm, password_hash, password)


def _salted_password_hash(algorithm: str, salted: bytes, password: str) -> bytes:
    return hashlib.new(algorithm, salted[:SALT_BYTES] + password.encode()).digest()
