"""AWS Signature Version 4, in the Authorization header or in a presigned URL. This does no IO.

    signature = HMAC(key derived from secret, day, region and service; time, scope and SHA-256 of the canonical request)

The canonical request contains the method, path, parameters, signed headers and the hash of the body. That hash is
always computed here, whatever a header claims. The host and the header that names the operation must be signed. So
nothing that determines what a request does can be changed without the secret.
"""

from __future__ import annotations

import hmac
import re
from collections import OrderedDict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from hashlib import sha256
from urllib.parse import quote

from raftmq.common.frozen_dataclass import frozen
from raftmq.protocols.sqs.errors import SqsError
from raftmq.protocols.sqs.query_protocol import parse_form

ALGORITHM = "AWS4-HMAC-SHA256"
SKEW_S = 900
PRESIGNED_S_MAX = 7 * 86_400
KEYS_KEPT = 1_024

_CREDENTIAL = re.compile(r"([^/]{1,128})/(([0-9]{8})/[A-Za-z0-9_-]{0,64}/([a-z0-9-]{1,64})/aws4_request)")
_SIGNATURE = re.compile(r"[0-9a-f]{64}")
_TIME = re.compile(r"[0-9]{8}T[0-9]{6}Z")
_SECONDS = re.compile(r"[0-9]{1,6}")
_IN_ADDRESS = b"X-Amz-Signature"


@frozen
class RequestHead:
    """The method, URL and headers of an HTTP request, as needed to verify its signature."""

    method: str
    path: bytes
    """The raw path. `query` is raw too."""
    query: bytes
    headers: Mapping[str, Sequence[str]]
    """The headers, by lower-case name."""

    def header(self, name: str) -> str:
        return ",".join(" ".join(value.split()) for value in self.headers.get(name, ()))


@frozen
class UnverifiedSignature:
    """The unverified signature of a request, with its parameters."""

    key_id: str
    scope: str
    """The day, region and service."""
    time: str
    signed_headers: str
    signature: str
    is_presigned: bool


def parse_signature(head: RequestHead, now_s: float) -> UnverifiedSignature | None:
    """Parse a request's signature, or return None if it has none.

    Raise SqsError if it is malformed or expired at `now_s`, in seconds since 1970.
    """
    given = {name.decode(errors="replace"): value.decode(errors="replace") for name, value in parse_form(head.query)}
    if authorization := head.header("authorization"):
        algorithm, _, rest = authorization.partition(" ")
        parts = dict(part.strip().partition("=")[::2] for part in rest.split(","))
        parts |= {
            "Algorithm": algorithm,
            "Date": head.header("x-amz-date") or _http_date_to_amz_date(head.header("date")),
        }
        valid_s = SKEW_S
    elif _IN_ADDRESS.decode() in given:
        parts = {name.removeprefix("X-Amz-"): value for name, value in given.items() if name.startswith("X-Amz-")}
        if not _SECONDS.fullmatch(seconds := parts.get("Expires", "")) or (valid_s := int(seconds)) > PRESIGNED_S_MAX:
            raise _incomplete_signature_error(f"X-Amz-Expires must be a number of seconds, at most {PRESIGNED_S_MAX}.")
    else:
        return None
    credential = _CREDENTIAL.fullmatch(parts.get("Credential", ""))
    time, names, signature = (parts.get(name, "") for name in ("Date", "SignedHeaders", "Signature"))
    if parts.get("Algorithm") != ALGORITHM or credential is None or not _SIGNATURE.fullmatch(signature):
        raise _incomplete_signature_error(
            f"The request must be signed with {ALGORITHM}, and include Credential, SignedHeaders and Signature."
        )
    _check_signing_time(time, valid_s, now_s)
    if credential[3] != time[:8] or credential[4] not in ("sqs", "sns"):
        raise signature_mismatch_error(
            "The Credential must be scoped to the day of the request, and to the service sqs or sns."
        )
    if len(signed := set(names.split(";"))) <= names.count(";"):
        raise _incomplete_signature_error(
            "SignedHeaders must not repeat a header."
        )  # otherwise a short request could be slow to check
    for name in ("host", "x-amz-target"):
        if (name == "host" or name in head.headers) and name not in signed:
            raise _incomplete_signature_error(f"The header {name} must be signed.")
    if head.header("x-amz-content-sha256").startswith(("UNSIGNED", "STREAMING")):
        raise _incomplete_signature_error(
            "The whole body must be signed. Unsigned and streaming payloads are not supported."
        )
    return UnverifiedSignature(credential[1], credential[2], time, names, signature, is_presigned=not authorization)


def _http_date_to_amz_date(date: str) -> str:
    try:
        return f"{parsedate_to_datetime(date):%Y%m%dT%H%M%SZ}"
    except ValueError, OverflowError:
        return ""


def _check_signing_time(time: str, valid_s: int, now_s: float) -> None:
    signed_s = None
    with suppress(ValueError):
        signed_s = datetime.fromisoformat(time).timestamp() if _TIME.fullmatch(time) else None
    if signed_s is None:
        raise _incomplete_signature_error("A signed request must have an X-Amz-Date such as 20260131T235959Z.")
    if not signed_s - SKEW_S <= now_s <= signed_s + valid_s:
        now = f"{datetime.fromtimestamp(now_s, UTC):%Y%m%dT%H%M%SZ}"
        raise SqsError(
            "RequestExpired", f"A signature made at {time} is not valid at {now}. Check the client and server clocks."
        )


def _incomplete_signature_error(problem: str) -> SqsError:
    return SqsError("IncompleteSignature", problem)


def signature_mismatch_error(problem: str) -> SqsError:
    return SqsError("SignatureDoesNotMatch", problem, 403)


def string_to_sign(head: RequestHead, claim: UnverifiedSignature, body: bytes) -> bytes:
    parameters = sorted(
        (quote(name, safe=""), quote(value, safe=""))
        for name, value in parse_form(head.query)
        if name != _IN_ADDRESS or not claim.is_presigned
    )
    canonical = (
        head.method,
        quote(head.path or b"/"),
        "&".join(map("=".join, parameters)),
        *(f"{name}:{head.header(name)}" for name in claim.signed_headers.split(";")),
        "",
        claim.signed_headers,
        sha256(body).hexdigest(),
    )
    digest = sha256("\n".join(canonical).encode(errors="surrogateescape")).hexdigest()
    return f"{ALGORITHM}\n{claim.time}\n{claim.scope}\n{digest}".encode()


class SigningKeys:
    """Verifies signatures, and caches recently used signing keys.

    Deriving a key costs four times as much as using it.
    """

    def __init__(self) -> None:
        self.kept: OrderedDict[tuple[str, str], bytes] = OrderedDict()

    def is_signature_valid(self, secret: str, claim: UnverifiedSignature, text: bytes) -> bool:
        """Return whether the request's signature in `claim` is the valid signature of `text` for the secret key
        `secret`. The comparison takes constant time.
        """
        key = self.kept.get((secret, claim.scope))
        if key is None:
            key = f"AWS4{secret}".encode()
            for part in claim.scope.split("/"):
                key = hmac.digest(key, part.encode(), "sha256")
        if not hmac.compare_digest(hmac.digest(key, text, "sha256").hex(), claim.signature):
            return False
        self.kept[secret, claim.scope] = key
        if len(self.kept) > KEYS_KEPT:
            self.kept.popitem(last=False)
        return True
