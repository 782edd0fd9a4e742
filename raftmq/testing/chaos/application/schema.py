"""The schema of the ``application`` section of an experiment file."""

from __future__ import annotations

import shlex
from collections import Counter
from typing import Annotated, Literal, Self

from pydantic import AfterValidator, Field, model_validator

from raftmq.protocols.amqp import declarations
from raftmq.protocols.sqs import attributes
from raftmq.testing.chaos.fault_schema import Model, Seconds


def split_command(command: str | list[str]) -> list[str]:
    """Split a command into its arguments, as a shell would. Raises ValueError if it is empty or malformed."""
    arguments = shlex.split(command) if isinstance(command, str) else command
    if not arguments:
        raise ValueError("the command must not be empty")
    return arguments


def _validate_command(command: str | list[str]) -> str | list[str]:
    arguments = split_command(command)
    if isinstance(command, str) and {"|", "&&", "||", ";", ">", ">>", "<", "&"} & set(arguments):
        raise ValueError("commands do not run in a shell; write sh -c '...' to use one")
    return command


Command = Annotated[str | list[str], AfterValidator(_validate_command)]
LoginMethod = Literal["certificate", "password", "token"]


class ProcessPlan(Model):
    """A long-running command of the application."""

    name: Annotated[str, Field(pattern=r"^[a-z][a-z0-9_-]{0,30}$")]
    """The name by which faults and the report refer to the process."""
    command: Command
    """The command, as a string or a list of arguments. It runs without a shell, but ``${VARIABLE}`` is expanded."""
    role: Literal["producer", "consumer"] = "consumer"
    """A producer is stopped when the load ends. A consumer runs until the queues and groups have no backlog."""
    instances: Annotated[int, Field(ge=1, le=64)] = 1
    """The number of copies to run."""
    restart: bool = False
    """Whether the process is restarted after a crash, as a supervisor would do. Otherwise a crash is a FAIL."""


class QueuePlan(Model):
    """A queue that the application consumes. Set ``topic`` and ``group``, or ``amqp``, or ``sqs``."""

    topic: str | None = None
    """The topic of a raftmq queue group."""
    group: str | None = None
    """The name of a raftmq queue group."""
    amqp: str | None = None
    """The name of a durable AMQP queue."""
    sqs: str | None = None
    """The name of an SQS queue."""

    @model_validator(mode="after")
    def _check_names_one_queue(self) -> Self:
        given = {key for key in ("topic", "group", "amqp", "sqs") if getattr(self, key)}
        if given not in ({"topic", "group"}, {"amqp"}, {"sqs"}):
            raise ValueError("set either 'topic' and 'group', or 'amqp', or 'sqs'")
        return self

    @property
    def address(self) -> tuple[str, str]:
        """The topic that stores the queue's messages, and the name of the work queue (queue group) on that topic."""
        if self.amqp:
            return declarations.to_broker_name(self.amqp), declarations.GROUP
        if self.sqs:
            return self.sqs, attributes.GROUP
        assert self.topic is not None
        assert self.group is not None
        return self.topic, self.group

    @property
    def title(self) -> str:
        return f"queue {self.amqp or self.sqs or '/'.join(self.address)}"


class ApplicationPlan(Model):
    """Your own application, which runs as the workload."""

    processes: Annotated[tuple[ProcessPlan, ...], Field(strict=False, min_length=1)]
    """The commands to run during the experiment."""
    setup: Command | None = None
    """A command that runs once before the processes start, for example to create topics."""
    check: Command | None = None
    """A command that runs at the end, while the cluster is still up. A non-zero exit status is a FAIL."""
    queues: Annotated[tuple[QueuePlan, ...], Field(strict=False)] = ()
    """The queues in which every message must be acknowledged or dead-lettered by the end."""
    groups: Annotated[tuple[str, ...], Field(strict=False)] = ()
    """The consumer groups that must have no lag at the end."""
    login: LoginMethod | None = None
    """Secures the cluster with TLS and ACLs, and says how the application logs in. It may then produce and consume.

    ``RAFTMQ_TLS`` names its PEM file. A password is in ``RAFTMQ_PASSWORD_FILE``, for the user ``RAFTMQ_USER``. A token
    is in ``RAFTMQ_TOKEN_FILE``, expires after four seconds, and is replaced in time. ``RAFTMQ_CHAOS_ADMIN_TLS`` names
    the administrator's PEM file, for ``setup``.
    """
    env: dict[str, str] = Field(default_factory=dict)
    """Additional environment variables for all commands. ``${VARIABLE}`` is expanded in the values."""
    directory: str = "."
    """The working directory of all commands, relative to the experiment file."""
    timeout: Seconds = 60
    """The time limit for each of ``setup``, the first progress, the final backlog, and ``check``."""

    @model_validator(mode="after")
    def _check_consistency(self) -> Self:
        for name, count in Counter(process.name for process in self.processes).items():
            if count > 1:
                raise ValueError(f"process names must be unique, but {count} processes are named '{name}'")
        if not (self.queues or self.groups or self.check):
            raise ValueError("set at least one of 'queues', 'groups' and 'check', or nothing can be verified")
        return self

    @property
    def properties(self) -> list[str]:
        """The names of the properties that must hold for the application to pass."""
        applies = {
            "application-runs": True,
            "application-queues": self.queues,
            "application-groups": self.groups,
            "application-resumes": self.queues or self.groups,
            "application-check": self.check,
        }
        return [name for name, does in applies.items() if does]
