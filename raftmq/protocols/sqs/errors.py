"""Errors as SQS's clients know them. Pure.

SDKs repeat a request that ends with a status of 500 or more, or with RequestThrottled: only what may succeed later gets
one of these.
"""

from __future__ import annotations

from raftmq import errors
from raftmq.errors import RaftmqError

SHOWN = 200
"""Characters of a request that an error repeats."""
_PREFIXED = (
    "BatchEntryIdsNotDistinct", "BatchRequestTooLong", "EmptyBatchRequest", "InvalidBatchEntryId", "MessageNotInflight",
    "TooManyEntriesInBatchRequest", "UnsupportedOperation",
)  # fmt: skip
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
    (errors.LeaseExpired, "MessageNotInflight", 400),
    (errors.ClusterTooOld, "UnsupportedOperation", 400),
    (errors.Unimplemented, "UnsupportedOperation", 400),
    (errors.PreconditionFailed, "OverLimit", 403),
    (errors.InvalidArgument, "InvalidParameterValue", 400),
    (errors.MessageTooLarge, "InvalidParameterValue", 400),
)


class Refusal(Exception):
    """`name`: of the error in the JSON protocol. `status`: of HTTP."""

    def __init__(self, name: str, text: str, status: int = 400) -> None:
        super().__init__(text)
        self.name = name
        self.text = text
        self.status = status

    @property
    def code(self) -> str:
        """What the query protocol calls it, and programs still look for."""
        return _CODES.get(self.name, self.name)

    @property
    def is_senders_fault(self) -> bool:
        return self.status < 500 and self.name != "RequestThrottled"


def refusal_of(error: RaftmqError | Refusal) -> Refusal:
    """What a client is told of `error`."""
    if isinstance(error, Refusal):
        return error
    if isinstance(error, errors.UnknownTopic | errors.UnknownQueueGroup):
        return no_such_queue()
    name, status = next((row[1:] for row in _BY_KIND if isinstance(error, row[0])), ("ServiceUnavailable", 503))
    return Refusal(name, f"{error.reason}: {error}", status)


def no_such_queue() -> Refusal:
    return Refusal("QueueDoesNotExist", "The specified queue does not exist.")


def missing(parameter: str) -> Refusal:
    return Refusal("MissingParameter", f"The request must contain the parameter {parameter}.")


def invalid(parameter: str, value: object, reason: str) -> Refusal:
    """`reason`: a sentence."""
    return Refusal(
        "InvalidParameterValue", f"Value {shown(value)} for parameter {parameter} is invalid. Reason: {reason}"
    )


def shown(value: object) -> str:
    """Of a list or a map nothing is repeated: it may be nested to any depth."""
    return "(a structure)" if isinstance(value, list | dict) else str(value)[:SHOWN]
