"""Why a channel or a connection is closed, in the codes of AMQP 0-9-1 (section 1.2 of its reference)."""

from __future__ import annotations

from enum import IntEnum

from raftmq.errors import NotFound, PermissionDenied, RaftmqError, Unauthenticated


class Code(IntEnum):
    """Their names begin the text of a refusal: programs look for them."""

    NO_ROUTE = 312
    CONNECTION_FORCED = 320
    ACCESS_REFUSED = 403
    NOT_FOUND = 404
    RESOURCE_LOCKED = 405
    PRECONDITION_FAILED = 406
    FRAME_ERROR = 501
    SYNTAX_ERROR = 502
    COMMAND_INVALID = 503
    CHANNEL_ERROR = 504
    UNEXPECTED_FRAME = 505
    RESOURCE_ERROR = 506
    NOT_ALLOWED = 530
    NOT_IMPLEMENTED = 540
    INTERNAL_ERROR = 541


class Refusal(Exception):
    """Closes the channel on which it is raised if its code is from 400 to 499, else the connection."""

    def __init__(self, code: Code, text: str) -> None:
        super().__init__(f"{code.name} - {text}")
        self.code = code

    @property
    def closes_connection(self) -> bool:
        return self.code // 100 != 4


def malformed(text: str) -> Refusal:
    return Refusal(Code.SYNTAX_ERROR, text)


def precondition_failed(text: str) -> Refusal:
    return Refusal(Code.PRECONDITION_FAILED, text)


def thing(kind: str, name: str) -> str:
    """A queue or an exchange as RabbitMQ's refusals name it."""
    return f"{kind} '{name}' in vhost '/'"


def not_found(kind: str, name: str) -> Refusal:
    return Refusal(Code.NOT_FOUND, f"no {thing(kind, name)}")


def refusal_of(error: RaftmqError) -> Refusal:
    """What may pass closes the connection: clients answer that by connecting again, perhaps to another node, where a
    closed channel stays closed."""
    if isinstance(error, PermissionDenied | Unauthenticated):
        return Refusal(Code.ACCESS_REFUSED, str(error))
    if isinstance(error, NotFound):
        return Refusal(Code.NOT_FOUND, str(error))
    if error.retriable:
        return Refusal(Code.CONNECTION_FORCED, str(error))
    return precondition_failed(str(error))
