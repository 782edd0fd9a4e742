"""AMQP 0-9-1 reply codes (section 1.2 of its reference), and the errors that close a channel or a connection."""

from __future__ import annotations

from enum import IntEnum

from raftmq.common.virtual_hosts import VirtualHost
from raftmq.errors import NotFound, PermissionDenied, RaftmqError, Unauthenticated


class Code(IntEnum):
    """The AMQP reply codes. An error's text begins with the code's name, because client programs search for it."""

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


class AmqpError(Exception):
    """An error that closes its channel if the code is from 400 to 499, and otherwise the connection."""

    def __init__(self, code: Code, text: str) -> None:
        super().__init__(f"{code.name} - {text}")
        self.code = code

    @property
    def closes_connection(self) -> bool:
        return self.code // 100 != 4


def syntax_error(text: str) -> AmqpError:
    return AmqpError(Code.SYNTAX_ERROR, text)


def precondition_failed(text: str) -> AmqpError:
    return AmqpError(Code.PRECONDITION_FAILED, text)


def describe_resource(kind: str, name: str, vhost: VirtualHost) -> str:
    """Describe a queue or an exchange as RabbitMQ's error messages do."""
    return f"{kind} '{name}' in vhost '{vhost.name}'"


def not_found(kind: str, name: str, vhost: VirtualHost) -> AmqpError:
    return AmqpError(Code.NOT_FOUND, f"no {describe_resource(kind, name, vhost)}")


def to_amqp_error(error: RaftmqError) -> AmqpError:
    """Translate a broker error to the AMQP error that the client receives.

    A transient error closes the connection, because clients then reconnect, perhaps to another node, whereas a closed
    channel stays closed.
    """
    if isinstance(error, PermissionDenied | Unauthenticated):
        return AmqpError(Code.ACCESS_REFUSED, str(error))
    if isinstance(error, NotFound):
        return AmqpError(Code.NOT_FOUND, str(error))
    if error.retriable:
        return AmqpError(Code.CONNECTION_FORCED, str(error))
    return precondition_failed(str(error))
