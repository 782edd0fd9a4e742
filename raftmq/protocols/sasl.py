"""Parses the client's message in the SASL mechanisms PLAIN (RFC 4616) and OAUTHBEARER (RFC 7628)."""

from __future__ import annotations

import re

from raftmq.common.auth.scram import ScramError, unescaped_name
from raftmq.errors import Unauthenticated

PLAIN = "PLAIN"
OAUTHBEARER = "OAUTHBEARER"

_GS2_HEADER = re.compile(rb"[ny],(?:a=([^,]*))?,")
_BEARER = re.compile(rb"auth=(?i:bearer) +([\w.~+/=-]+)")


def parse_plain(message: bytes) -> tuple[bytes, bytes]:
    """Return the user name and the password. Raise Unauthenticated if the message is malformed, or asks to act as
    another user."""
    fields = message.split(b"\0")
    if len(fields) != 3 or fields[0] not in (b"", fields[1]):
        raise Unauthenticated(
            "a SASL PLAIN message must be '[authzid] NUL user NUL password', and any authzid must equal the user"
        )
    return fields[1], fields[2]


def parse_oauthbearer(message: bytes) -> tuple[str, str]:
    """Return the bearer token and the user that the client claims to be, which may be empty. SASL extensions are
    ignored. Raise Unauthenticated if the message is malformed."""
    first, *pairs = message.split(b"\x01")
    header = _GS2_HEADER.fullmatch(first)
    tokens = [match[1] for pair in pairs if (match := _BEARER.fullmatch(pair))]
    if header is None or len(tokens) != 1:
        raise Unauthenticated("a SASL OAUTHBEARER message must begin with 'n,' and contain one 'auth=Bearer TOKEN'")
    try:
        return tokens[0].decode(), unescaped_name(header[1] or b"")
    except ScramError as error:
        raise Unauthenticated(str(error)) from None
