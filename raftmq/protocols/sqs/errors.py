"""SQS errors, and the mapping from broker errors to them. This does no IO.

SDKs retry a request after a status of 500 or more, or after RequestThrottled. Only errors that may be transient get one
of these.
"""

from __future__ import annotations

from raftmq import errors
from raftmq.errors import RaftmqError

SHOWN = 200
"""The maximum number of characters of a request that an error message quotes."""
_PREFIXED = (
    "BatchEntryIdsNotDistinct",
    "BatchRequestTooLong",
    "EmptyBatchRequest",
    "InvalidBatchEntryId",
    "TooManyEntriesInBatchRequest",
    "UnsupportedOperation",
)
_CODES = {
    "QueueDoesNotExist": "AWS.SimpleQueueService.NonExistentQueue",
    "QueueNameExists": "QueueAlreadyExists",
    **{name: f"AWS.SimpleQueueService.{name}" for name in _PREFIXED},
}
_BY_KIND: tuple[tuple[type[RaftmqError], str, int], ...] = (
    (errors.Unauthenticated, "AccessDenied", 403),
    (errors.PermissionDenied, "AccessDenied", 403),
    (errors.Exhausted, "RequestThrottled", 403),
    (errors.OverflowDropped, "OverLimit", 403),
    (errors.LeaseExpired, "ReceiptHandleIsInvalid", 400),
    (errors.ClusterTooOld, "UnsupportedOperation", 400),
    (errors.Unimplemented, "UnsupportedOperation", 400),
    (errors.TopicReadOnly, "UnsupportedOperation", 400),
    (errors.PreconditionFailed, "OverLimit", 403),
    (errors.InvalidArgument, "InvalidParameterValue", 400),
    (errors.MessageTooLarge, "InvalidParameterValue", 400),
)


class SqsError(Exception):
    """An error response. `name` is the error's name in the JSON protocol, and `status` is the HTTP status."""

    def __init__(self, name: str, text: str, status: int = 400) -> None:
        super().__init__(text)
        self.name = name
        self.text = text
        self.status = status

    @property
    def code(self) -> str:
        """The error's code in the older AWS query protocol, which client programs still check."""
        return _CODES.get(self.name, self.name)

    @property
    def is_senders_fault(self) -> bool:
        return self.status < 500 and self.name != "RequestThrottled"


def to_sqs_error(error: RaftmqError | SqsError) -> SqsError:
    """Translate a broker error to the error that the client receives."""
    if isinstance(error, SqsError):
        return error
    if isinstance(error, errors.UnknownTopic | errors.UnknownQueueGroup):
        return no_such_queue_error()
    name, status = next((row[1:] for row in _BY_KIND if isinstance(error, row[0])), ("ServiceUnavailable", 503))
    return SqsError(name, f"{error.reason}: {error}", status)


def no_such_queue_error() -> SqsError:
    return SqsError("QueueDoesNotExist", "The specified queue does not exist.")


def missing_parameter_error(parameter: str) -> SqsError:
    return SqsError("MissingParameter", f"The request must contain the parameter {parameter}.")


def invalid_parameter_error(parameter: str, value: object, reason: str) -> SqsError:
    """Return the error for an invalid parameter. `reason` is a full sentence."""
    return SqsError(
        "InvalidParameterValue", f"Value {format_value(value)} for parameter {parameter} is invalid. Reason: {reason}"
    )


def format_value(value: object) -> str:
    """Format a value for an error message. Lists and maps are not quoted, because they can be nested to any depth."""
    return "(a structure)" if isinstance(value, list | dict) else str(value)[:SHOWN]
