"""Reads PEM files, and splits them into keys and certificates.

Parsing needs a library that is slow to import, so it is in ``certificates``, which is not loaded without TLS.
"""

from __future__ import annotations

import re
import stat
from base64 import b64decode
from collections.abc import Sequence
from pathlib import Path

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.secret_files import read_secret_file

_BLOCK = re.compile(rb"-----BEGIN ([A-Z0-9 ]+)-----.+?-----END \1-----\n?", re.DOTALL)


class CertificateError(Exception):
    """A certificate, a key or their file cannot be used. The message names the file and says how to fix the problem."""


@frozen
class Pems:
    """The PEM data that one end of a TLS connection needs."""

    roots: bytes
    """The trusted certificate authorities. If this is empty, the system's trust store is used."""
    certificate: bytes = b""
    """This side's own certificate, followed by any intermediate certificates."""
    key: bytes = b""


def read(path: Path) -> bytes:
    """Read a PEM file. Raises CertificateError if it is unreadable or too large."""
    try:
        return read_secret_file(path, "replace").encode()  # comments between the blocks may be in any encoding
    except OSError as error:
        raise CertificateError(f"{path} cannot be read: {error.strerror}") from None


def blocks(data: bytes) -> list[tuple[str, bytes]]:
    """Return the (label, text) of each PEM block, in order."""
    return [(match[1].decode(), match[0].rstrip(b"\n") + b"\n") for match in _BLOCK.finditer(data)]


def certificates_in(data: bytes) -> list[bytes]:
    return [pem for label, pem in blocks(data) if label == "CERTIFICATE"]


def keys_in(data: bytes) -> list[bytes]:
    return [pem for label, pem in blocks(data) if label.endswith("PRIVATE KEY")]


def chain_of(leaf: bytes, others: Sequence[bytes]) -> bytes:
    """Return the certificate `leaf`, followed by the intermediate certificates among `others` that lead to its root."""
    chain, (issuer, _) = [leaf], _issuer_and_subject(leaf)
    intermediates = {names[1]: (names[0], pem) for pem in others if len(set(names := _issuer_and_subject(pem))) == 2}
    while issuer in intermediates:
        issuer, pem = intermediates.pop(issuer)
        chain.append(pem)
    return b"".join(chain)


def _issuer_and_subject(pem: bytes) -> tuple[bytes, bytes]:
    """Return the two encoded names of a certificate (RFC 5280, section 4.1), or empty ones if it is malformed.

    ``raftmq-client`` has no library that parses certificates.
    """
    try:
        (certificate,) = _der_values(b64decode(pem.split(b"-----")[2]))
        fields = _der_values(_der_values(certificate)[0])
        _, _, issuer, _, subject, *_ = fields[1:] if len(fields) > 6 else fields  # version 1 has no version field
    except ValueError, IndexError:
        return b"", b""
    return issuer, subject


def _der_values(data: bytes) -> list[bytes]:
    """Return the contents of consecutive DER values. Raises IndexError if they are truncated."""
    values = []
    at = 0
    while at < len(data):
        size = data[at + 1]
        at = at + 2
        if size > 0x80:
            digits = size - 0x80
            size = int.from_bytes(data[at : at + digits])
            at = at + digits
        values.append(data[at : at + size])
        at += size
    return values


def is_world_readable(key_file: Path) -> bool:
    """Return whether the key file is readable by users other than its owner and group."""
    try:
        return bool(key_file.stat().st_mode & stat.S_IROTH)
    except OSError:
        return False
