"""The SASL mechanism PLAIN (RFC 4616), which Kafka and AMQP clients both use."""

from __future__ import annotations

from raftmq.errors import Unauthenticated

PLAIN = "PLAIN"


def parse_plain(message: bytes) -> tuple[bytes, bytes]:
    """Return the user name and the password. Raise Unauthenticated if the message is malformed, or asks to act as
    another user."""
    fields = message.split(b"\0")
    if len(fields) != 3 or fields[0] not in (b"", fields[1]):
        raise Unauthenticated(
            "a SASL PLAIN message must have a user name and a password, each after a NUL byte, and no other identity"
        )
    return fields[1], fields[2]
