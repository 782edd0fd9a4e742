"""HMAC signatures, called seals, that prove that a broker node wrote the headers naming a record's sender or a dead
letter's origin.

The broker stores batches without opening them, so any producer can write any header. A node that vouches for a header
therefore adds a seal: an HMAC of the record's key, value and headers under the cluster's secret. A node that reads the
record trusts the header only if the seal is valid.

- Each kind of seal is valid only under its own name. A client that gets one kind on a record of its choice cannot use
  it as another kind.
- A seal covers the content and not the position, so it survives dead-lettering. A user who can read a sealed record can
  write an exact copy of it, but cannot change it.
- Records from before seals were required have none, and are trusted. Their append time identifies them, and only a
  partition leader can set that.

A program that derives records from an SQS message often copies its headers, and with them its id. To notice that in
every cluster, with or without a secret, an SQS seal is preceded by a *checksum* of the same content. It has the seal's
name, so earlier releases hide it from their clients too.
"""

from __future__ import annotations

import hmac
from dataclasses import field
from hashlib import blake2b

from raftmq.common.frozen_dataclass import frozen
from raftmq.core.records.headers import DEAD_LETTER_PREFIX, ROUTING_KEY, headers_of
from raftmq.v1 import types_pb2

SQS_SEAL = "sqs:seal"
AMQP_SEAL = "amqp:seal"
DEAD_LETTER_SEAL = DEAD_LETTER_PREFIX + "seal"
SEAL_HEADERS = frozenset((SQS_SEAL, AMQP_SEAL, DEAD_LETTER_SEAL))
_DIGITS = 32
_CHECKSUM = b"sum:"


@frozen
class HeaderSigner:
    """Creates and verifies the HMAC signatures (seals) on record headers for one cluster. The defaults suit an
    unsecured cluster.
    """

    secret: bytes = field(default=b"", repr=False)
    """The cluster secret. Nothing is sealed while it is empty."""
    required_since_ms: int = 0
    """Records that were appended from this time on need a seal. If it is 0, none do."""

    def add(self, name: str, record: types_pb2.Record) -> None:
        """Sign a record by adding the HMAC signature header `name`. The record must otherwise be complete."""
        if name == SQS_SEAL:
            record.headers.add(name=name, value=_sqs_content_checksum(record))
        if self.secret:
            record.headers.add(name=name, value=self.sign(name, record))

    def is_trusted(self, name: str, record: types_pb2.Record, append_time_ms: int) -> bool:
        """Return whether the record headers that the HMAC signature header `name` protects can be trusted."""
        if not self.required_since_ms or append_time_ms < self.required_since_ms:
            return True
        return self.has_signed(name, record)

    def has_signed(self, name: str, record: types_pb2.Record) -> bool:
        """Return whether the record's seal `name` was made with this cluster's secret."""
        signatures = [header.value for header in record.headers if header.name == name]
        return bool(signatures and self.secret) and hmac.compare_digest(signatures[-1], self.sign(name, record))

    def sign(self, name: str, record: types_pb2.Record) -> bytes:
        return hmac.digest(self.secret, _signed_content(name, record), "sha256").hex()[:_DIGITS].encode()


def seal_names(record: types_pb2.Record) -> list[str]:
    """Return the names of the seals that a record has, whether they are valid or not."""
    last = {header.name: header.value for header in record.headers if header.name in SEAL_HEADERS}
    return [name for name, value in last.items() if len(value) == _DIGITS]


def replace_seal(name: str, record: types_pb2.Record, value: bytes) -> None:
    """Replace a seal that the record has. No seal covers another, so the others stay valid."""
    [header for header in record.headers if header.name == name][-1].value = value


def is_altered_copy(record: types_pb2.Record) -> bool:
    """Return whether a record has the checksum of an SQS message, but not that message's content."""
    checksums = [
        header.value for header in record.headers if header.name == SQS_SEAL and header.value.startswith(_CHECKSUM)
    ]
    return bool(checksums) and checksums[-1] != _sqs_content_checksum(record)


def _sqs_content_checksum(record: types_pb2.Record) -> bytes:
    return _CHECKSUM + blake2b(_signed_content(SQS_SEAL, record), digest_size=8).hexdigest().encode()


def _signed_content(name: str, record: types_pb2.Record) -> bytes:
    """Serialize what the seal `name` covers."""
    parts = [b"record seal", name.encode(), b"%d%d" % (record.HasField("key"), record.HasField("value"))]
    parts += [record.key, record.value]
    for header, value in headers_of(record):
        is_rewritten = header == ROUTING_KEY or header.startswith(DEAD_LETTER_PREFIX)  # in a dead-letter copy
        if header not in SEAL_HEADERS and (name == DEAD_LETTER_SEAL or not is_rewritten):
            parts += [header.encode(), value]
    return b"".join(len(part).to_bytes(4, "big") + part for part in parts)


NO_SEALS = HeaderSigner()
