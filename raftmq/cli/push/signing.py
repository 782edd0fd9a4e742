"""Builds the headers of a webhook, and signs it as Standard Webhooks 1.0 specifies."""

from __future__ import annotations

import hashlib
import hmac
import json
import logging
import re
from abc import ABC, abstractmethod
from base64 import b64decode, b64encode
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote

from raftmq.client.queues.message import QueueMessage
from raftmq.common.secret_files import read_secret_file
from raftmq.core.records.headers import ROUTING_KEY

_log = logging.getLogger("raftmq.queue")

SECRET_PREFIX = b"whsec_"
SECRET_BYTES = range(24, 65)
HEADER_MAX = 2_048
"""A longer key or header is left out, because many servers would reject the request on every attempt."""
_MEDIA_TYPE = re.compile(rb"[\w!#$%&'*+.^`|~-]+/[\w!#$%&'*+.^`|~-]+( *;[ -~]*)?")
_FORWARDED = {
    "content-type": _MEDIA_TYPE,
    "content-encoding": re.compile(rb"[\w.+-]+( *, *[\w.+-]+)*"),
    "traceparent": re.compile(rb"[0-9a-f]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}"),
    "tracestate": re.compile(rb"[!-~][ -~]*"),
}
"""The message's headers that a request gets, if their values have this form."""


class SecretFile(ABC):
    """The secrets in a file, one per line. Raises ValueError if the file is unreadable or invalid."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._secrets = self._read()
        self._is_reloadable = path.is_file()  # a pipe can be read only once
        self._last_read_error = ""

    def current(self) -> Sequence[bytes]:
        """Reread the file, so that secrets can be rotated. While it is invalid, the previous ones stay in use."""
        try:
            if self._is_reloadable:
                self._secrets = self._read()
                self._last_read_error = ""
        except ValueError as error:
            if str(error) != self._last_read_error:
                self._last_read_error = str(error)
                _log.warning("%s; the previous secrets stay in use", error)
        return self._secrets

    def _read(self) -> list[bytes]:
        try:
            lines = [line.strip() for line in read_secret_file(self._path, "replace").encode().splitlines()]
        except OSError as error:
            raise ValueError(f"{self._path} cannot be read: {error.strerror}") from None
        if not any(lines):
            raise ValueError(f"{self._path} contains no secret")
        return [self._parse(line, number) for number, line in enumerate(lines, 1) if line]

    @abstractmethod
    def _parse(self, line: bytes, number: int) -> bytes: ...


class AuthorizationFile(SecretFile):
    """A file whose first line is the value of an Authorization header."""

    def _parse(self, line: bytes, number: int) -> bytes:
        if not re.fullmatch(rb"[ -~]+", line):
            raise ValueError(f"line {number} of {self._path} has characters that an HTTP header cannot have")
        return line


class SigningSecrets(SecretFile):
    def _parse(self, line: bytes, number: int) -> bytes:
        with suppress(ValueError):
            encoded = line.removeprefix(SECRET_PREFIX).rstrip(b"=")
            secret = b64decode(encoded + b"=" * (-len(encoded) % 4), validate=True)
            if line.startswith(SECRET_PREFIX) and len(secret) in SECRET_BYTES:
                return secret
        raise ValueError(f"line {number} of {self._path} is not 'whsec_' followed by 24 to 64 bytes in base64")


def is_media_type(text: bytes) -> bool:
    return len(text) <= HEADER_MAX and _MEDIA_TYPE.fullmatch(text) is not None


def webhook_id(message: QueueMessage) -> str:
    """Return an id that is the same in every attempt, also after a redrive.

    A restored cluster or a recreated topic reuses offsets, so the id also covers the content and the append time. Log
    compaction preserves only the second of that time.
    """
    key = None if message.key is None else message.key.hex()
    origin = [message.topic, message.group, message.partition, message.offset, message.append_time_ms // 1000, key]
    return "msg_" + hashlib.sha256(json.dumps(origin).encode() + (message.value or b"")).hexdigest()[:32]


def build_webhook_headers(
    message: QueueMessage, secrets: Sequence[bytes], time_s: int, content_type: str
) -> dict[str, str]:
    """Return the headers of one attempt. `content_type` applies unless the message has a valid one."""
    message_id = webhook_id(message)
    signed = f"{message_id}.{time_s}.".encode() + (message.value or b"")
    signatures = (b64encode(hmac.digest(secret, signed, "sha256")).decode() for secret in secrets)
    headers = {
        "content-type": content_type,
        "webhook-id": message_id,
        "webhook-timestamp": str(time_s),
        "webhook-signature": " ".join(f"v1,{signature}" for signature in signatures),
        "raftmq-topic": quote(message.topic, safe=""),
        "raftmq-partition": str(message.partition),
        "raftmq-offset": str(message.offset),
        "raftmq-attempt": str(message.attempt),
    }
    message_headers = [(name.lower(), value) for name, value in reversed(message.headers)]  # the first of a name wins
    for name, value in message_headers:
        if name in _FORWARDED and len(value) <= HEADER_MAX and _FORWARDED[name].fullmatch(value):
            headers[name] = value.decode().strip()
    for name, key in (("raftmq-key", message.key), (ROUTING_KEY, dict(message_headers).get(ROUTING_KEY))):
        if key is not None and len(encoded := quote(key, safe="")) <= HEADER_MAX:
            headers[name] = encoded
    if message.value is None:
        headers["raftmq-tombstone"] = "true"
    return headers
