"""Converts a `RaftmqError` to a gRPC status with trailers, and back. Nodes and clients both use it.

Every gRPC status that raftmq itself sends has these trailers::

    grpc-status-details-bin   google.rpc.Status with ErrorInfo{reason, domain "raftmq", metadata}, ErrorDetail, and
                              RetryInfo if a retry delay is known, QuotaFailure with QUOTA_EXCEEDED
    raftmq-reason             the same reason
    raftmq-outcome            NOT_APPLIED, UNKNOWN or APPLIED
    raftmq-field              path of the rejected field, if the error concerns one
    raftmq-retriable          "true" if the same request may succeed later, else "false"
    raftmq-retry-after-ms     how long to wait before a retry, if that is known
    raftmq-metadata-NAME      one metadata entry, such as next_offset, if it is short printable ASCII

The plain trailers are for languages that have no convenient support for google.rpc.Status.

A status without ``raftmq-reason`` comes from the transport: its error is chosen by the code alone and its outcome is
UNKNOWN. Nothing here imports grpc, so that codes are plain names ("UNAVAILABLE").
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping

from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import DecodeError
from google.rpc import code_pb2, error_details_pb2, status_pb2

from raftmq.common.frozen_dataclass import frozen
from raftmq.errors import (
    AlreadyExists,
    DataLoss,
    DeadlineExceeded,
    InvalidArgument,
    MessageTooLarge,
    NotFound,
    OffsetOutOfRange,
    Outcome,
    Overloaded,
    PermissionDenied,
    PreconditionFailed,
    QuotaExceeded,
    RaftmqError,
    Unauthenticated,
    Unavailable,
    Unimplemented,
)
from raftmq.v1 import types_pb2

DOMAIN = "raftmq"
DETAILS_TRAILER = "grpc-status-details-bin"
REASON_TRAILER = "raftmq-reason"
OUTCOME_TRAILER = "raftmq-outcome"
FIELD_TRAILER = "raftmq-field"
RETRIABLE_TRAILER = "raftmq-retriable"
RETRY_AFTER_TRAILER = "raftmq-retry-after-ms"
METADATA_TRAILER = "raftmq-metadata-"
"""The prefix of the trailer for a metadata entry. The entry's name follows it."""

MAX_MESSAGE_BYTES = 512
MAX_FIELD_BYTES = 256
MAX_METADATA_PAIRS = 8
MAX_METADATA_NAME_BYTES = 64
MAX_METADATA_VALUE_BYTES = 256
"""Longer texts are cut, so that all trailers together, encoded, stay below gRPC's 8 KiB."""

_PLAIN_NAME = re.compile(r"[a-z0-9_]{1,32}")
_PLAIN_VALUE = re.compile(r"[!-~]([ -~]{0,62}[!-~])?")
"""A metadata entry gets its own trailer if its name and value match these patterns. The trailer is never truncated,
because a truncated number would be a different number. An entry this short takes less space in the trailer and the
details together than a long one takes in the details alone.
"""

_OUTCOME_TO_WIRE = {outcome: types_pb2.Outcome.Value(f"OUTCOME_{outcome.name}") for outcome in Outcome}
_OUTCOME_FROM_WIRE = {number: outcome for outcome, number in _OUTCOME_TO_WIRE.items()}

# The errors for a status without raftmq's trailers. raftmq always sends its trailers, so INTERNAL, UNKNOWN and
# CANCELLED then come from the transport (a reset stream or a crashed handler), and a retry may help.
_BY_CODE: dict[str, type[RaftmqError]] = {
    "INVALID_ARGUMENT": InvalidArgument,
    "NOT_FOUND": NotFound,
    "ALREADY_EXISTS": AlreadyExists,
    "UNAVAILABLE": Unavailable,
    "CANCELLED": Unavailable,
    "INTERNAL": Unavailable,
    "UNKNOWN": Unavailable,
    "FAILED_PRECONDITION": PreconditionFailed,
    "ABORTED": PreconditionFailed,
    "OUT_OF_RANGE": OffsetOutOfRange,
    "RESOURCE_EXHAUSTED": Overloaded,
    "DEADLINE_EXCEEDED": DeadlineExceeded,
    "UNAUTHENTICATED": Unauthenticated,
    "PERMISSION_DENIED": PermissionDenied,
    "DATA_LOSS": DataLoss,
    "UNIMPLEMENTED": Unimplemented,
}

Trailer = tuple[str, str | bytes]


@frozen
class WireStatus:
    code: str
    """Name of the gRPC status code."""
    message: str
    trailers: tuple[Trailer, ...]


def encode(error: RaftmqError) -> WireStatus:
    """Return the status that describes `error`. Texts that are too long are cut."""
    message = _truncate_utf8(
        str(error), MAX_MESSAGE_BYTES
    )  # includes the field, since most clients show only this text
    trailers: list[Trailer] = [
        (REASON_TRAILER, error.reason),
        (OUTCOME_TRAILER, error.outcome.value),
        (RETRIABLE_TRAILER, "true" if error.retriable else "false"),
        (DETAILS_TRAILER, _build_status_proto(error, message).SerializeToString()),
    ]
    if error.field:
        trailers.append((FIELD_TRAILER, _to_printable_ascii(error.field)))
    if error.retry_after_ms > 0:
        trailers.append((RETRY_AFTER_TRAILER, str(error.retry_after_ms)))
    for name, value in _truncated_metadata(error).items():
        if _PLAIN_NAME.fullmatch(name) and _PLAIN_VALUE.fullmatch(value):
            trailers.append((METADATA_TRAILER + name, value))
    return WireStatus(error.code, message, tuple(trailers))


def decode(code: str, message: str, trailers: Iterable[tuple[str, str | bytes]]) -> RaftmqError:
    """Convert a gRPC status to a `RaftmqError`. This never raises.

    Unreadable details are left out, and an unreadable outcome (whether the request took effect) is UNKNOWN. An unknown
    reason gives the general error for the status code, with the status's outcome and the reason in
    ``metadata["reason"]``.
    """
    plain: dict[str, str] = {}
    details = b""
    for name, value in trailers:
        if isinstance(value, str):
            plain[name] = value
        elif name == DETAILS_TRAILER:
            details = value
    reason = plain.get(REASON_TRAILER)
    if reason is None:
        return _error_without_details(code, message)
    info, retry, detail = _parse_details(details)
    try:
        outcome = Outcome(plain.get(OUTCOME_TRAILER))
    except ValueError:
        outcome = Outcome.UNKNOWN
    field = detail.field or plain.get(FIELD_TRAILER, "")
    return _build_error(reason, code, message, outcome, field, retry.retry_delay, info.metadata)


def _build_error(
    reason: str,
    code: str,
    message: str,
    outcome: Outcome,
    field: str,
    retry_after: Duration,
    metadata: Mapping[str, str],
) -> RaftmqError:
    cls = RaftmqError.by_reason.get(reason)
    if cls is None:
        cls = _BY_CODE.get(code, RaftmqError)
        metadata = {**metadata, "reason": reason}
    if cls.code == "INVALID_ARGUMENT":
        message = message.removeprefix(f"{field}: ")  # which `RaftmqError.__str__` puts before it
    retry_after_ms = max(retry_after.ToMilliseconds(), 0)
    return cls(message, outcome=outcome, field=field, retry_after_ms=retry_after_ms, metadata=dict(metadata))


def to_message(error: RaftmqError) -> types_pb2.Error:
    """Convert `error` to a protobuf message for use inside a response. Long texts are truncated as in ``encode``."""
    message = types_pb2.Error(
        code=code_pb2.Code.Value(error.code),
        reason=error.reason,
        message=_truncate_utf8(str(error), MAX_MESSAGE_BYTES),
        detail=_build_error_detail(error),
        metadata=_truncated_metadata(error),
    )
    if error.retry_after_ms > 0:
        message.retry_after.FromMilliseconds(error.retry_after_ms)
    return message


def from_message(message: types_pb2.Error) -> RaftmqError:
    """Convert a protobuf Error message to a `RaftmqError`. This never raises: an unknown error reason gives the general
    error for the status code.
    """
    detail = message.detail
    code = code_pb2.Code.Name(message.code) if message.code in code_pb2.Code.values() else ""
    outcome = _OUTCOME_FROM_WIRE.get(detail.outcome, Outcome.UNKNOWN)
    return _build_error(
        message.reason, code, message.message, outcome, detail.field, message.retry_after, message.metadata
    )


def is_transport_error(error: RaftmqError) -> bool:
    """Return whether gRPC itself produced the error, as for a lost connection, so that it has no raftmq error
    details.
    """
    return "grpc_code" in error.metadata


def timeout_error(message: str) -> RaftmqError:
    """Return the transport error for a request that was sent on a stream and got no response in time."""
    return _error_without_details("DEADLINE_EXCEEDED", message)


def stream_closed_error() -> RaftmqError:
    """Return the transport error for a request whose stream the node closed without an error status."""
    return Unavailable("the node closed the stream", outcome=Outcome.UNKNOWN, metadata={"grpc_code": "OK"})


def _error_without_details(code: str, message: str) -> RaftmqError:
    cls = _BY_CODE.get(code, RaftmqError)
    # gRPC has one code for "too many calls" and "message too large". Only the text shows which may succeed later.
    if cls is Overloaded and "larger than max" in message:
        cls = MessageTooLarge
    elif message.endswith("header with status: 404"):  # a proxy has no route at the moment
        cls = Unavailable
    elif message.endswith("header with status: 413"):
        cls = MessageTooLarge
    return cls(message or code, outcome=Outcome.UNKNOWN, metadata={"grpc_code": code})


def _build_status_proto(error: RaftmqError, message: str) -> status_pb2.Status:
    info = error_details_pb2.ErrorInfo(reason=error.reason, domain=DOMAIN, metadata=_truncated_metadata(error))
    status = status_pb2.Status(code=code_pb2.Code.Value(error.code), message=message)
    status.details.add().Pack(info)
    status.details.add().Pack(_build_error_detail(error))
    if error.retry_after_ms > 0:
        retry = error_details_pb2.RetryInfo()
        retry.retry_delay.FromMilliseconds(error.retry_after_ms)
        status.details.add().Pack(retry)
    if isinstance(error, QuotaExceeded):
        quota = error_details_pb2.QuotaFailure()
        quota.violations.add(subject=f"client:{info.metadata['client']}", description=message)
        status.details.add().Pack(quota)
    return status


def _truncated_metadata(error: RaftmqError) -> dict[str, str]:
    return {
        _truncate_utf8(name, MAX_METADATA_NAME_BYTES): _truncate_utf8(error.metadata[name], MAX_METADATA_VALUE_BYTES)
        for name in sorted(error.metadata)[:MAX_METADATA_PAIRS]
    }


def _build_error_detail(error: RaftmqError) -> types_pb2.ErrorDetail:
    return types_pb2.ErrorDetail(
        outcome=_OUTCOME_TO_WIRE[error.outcome],
        field=_truncate_utf8(error.field, MAX_FIELD_BYTES),
        retriable=error.retriable,
        refresh_metadata=error.refresh_metadata,
    )


def _parse_details(
    data: bytes,
) -> tuple[error_details_pb2.ErrorInfo, error_details_pb2.RetryInfo, types_pb2.ErrorDetail]:
    """Parse the ErrorInfo, RetryInfo and ErrorDetail of a gRPC status. Each is empty if it is absent or unreadable."""
    info = error_details_pb2.ErrorInfo()
    retry = error_details_pb2.RetryInfo()
    detail = types_pb2.ErrorDetail()
    try:
        for packed in status_pb2.Status.FromString(data).details:
            for wanted in (info, retry, detail):
                if packed.Is(wanted.DESCRIPTOR):
                    packed.Unpack(wanted)
    except DecodeError:
        # The plain trailers carry what matters; a damaged detail must not hide the error itself.
        return error_details_pb2.ErrorInfo(), error_details_pb2.RetryInfo(), types_pb2.ErrorDetail()
    return info, retry, detail


def _to_printable_ascii(text: str) -> str:
    """Truncate `text` and replace all but printable ASCII, since gRPC rejects anything else in a plain trailer."""
    return "".join(c if " " <= c <= "~" else "?" for c in text[:MAX_FIELD_BYTES])


def _truncate_utf8(text: str, limit: int) -> str:
    """Truncate `text` to at most `limit` bytes of UTF-8, at a character boundary."""
    return text.encode("utf-8", "replace")[:limit].decode("utf-8", "ignore")
