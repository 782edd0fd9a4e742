"""Defines the exit codes of commands, and turns errors into messages and hints."""

from __future__ import annotations

import os
import socket
from enum import IntEnum
from threading import Thread

from raftmq import errors
from raftmq.config import ConfigError
from raftmq.errors import Outcome, RaftmqError

DEBUG_VARIABLE = "RAFTMQ_DEBUG"


class ExitCode(IntEnum):
    """The exit codes that all commands share."""

    OK = 0
    FAILED = 1
    USAGE = 2
    UNAVAILABLE = 3
    REFUSED = 4
    INTERRUPTED = 130


EXIT_CODES_HELP = """\b
Exit codes:
  0  success
  1  a check failed, or raftmq had an internal error
  2  invalid usage or configuration
  3  the cluster is unreachable or temporarily unavailable
  4  the cluster rejected the request (not found, already exists, ...)
  130  interrupted by Ctrl-C or SIGTERM
"""


class CommandError(Exception):
    """A command has failed. ``hint`` tells the user what to do next."""

    def __init__(self, message: str, *, hint: str = "", code: ExitCode = ExitCode.FAILED) -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint
        self.code = code


_NODES_DOWN = (
    "'raftmq cluster status' shows which nodes are down. The cluster recovers when enough of them are back. If their "
    "disks are permanently lost, 'raftmq cluster recover' shows how to continue without them"
)

_NO_FILE = "'raftmq init' writes a cluster.yml for a new cluster"

_HINTS: tuple[tuple[type[RaftmqError], str], ...] = (
    (errors.UnknownTopic, "'raftmq topic list' shows the topics; 'raftmq topic create NAME' creates one"),
    (errors.UnknownPartition, "'raftmq topic describe NAME' shows the partitions"),
    (errors.AlreadyExists, "'raftmq topic describe NAME' and 'raftmq cluster status' show what exists"),
    (
        errors.UnknownGroup,
        "'raftmq group list' shows the consumer groups that have members or committed offsets; "
        "'raftmq queue list' shows Kafka's share groups",
    ),
    (errors.UnknownTransaction, "'raftmq transaction list' shows the transactional ids"),
    (errors.GroupNotEmpty, "stop its members first; 'raftmq group describe GROUP' shows them"),
    (
        errors.UnknownQueueGroup,
        "'raftmq queue list TOPIC' shows the queue groups; the first 'raftmq queue receive' creates one",
    ),
    (
        errors.UnknownExchange,
        "'raftmq exchange list' shows the exchanges; 'raftmq exchange declare NAME --type TYPE' creates one",
    ),
    (errors.UnknownBinding, "'raftmq exchange list' shows the bindings: specify one exactly as it is listed"),
    (errors.Unroutable, "'raftmq exchange trace EXCHANGE --routing-key KEY' shows why"),
    (errors.UnknownOperation, "'raftmq cluster operations' lists the operations"),
    (errors.UnknownPlan, "create a new plan by running the same command with --dry-run"),
    (errors.PlanOutdated, "create a new plan by running the same command with --dry-run"),
    (errors.UnknownNode, "'raftmq cluster status' shows the nodes"),
    (errors.NotEnoughReplicas, _NODES_DOWN),
    (errors.TopicReadOnly, "write to the source cluster, or end the mirroring with 'raftmq mirror promote TOPIC'"),
    (errors.MirrorFenced, "'raftmq mirror status' shows the mirrored topics"),
    (errors.MessageTooLarge, "send smaller batches, or raise the topic's max_batch_bytes with 'raftmq topic alter'"),
    (
        errors.KeyRequired,
        "--key or --key-separator sets the key; 'raftmq topic settings NAME' shows the policy",
    ),
    (
        errors.StorageFull,
        "'raftmq cluster status' shows which disks are low; delete topics, shorten retention, or add space",
    ),
    (
        errors.QueueFull,
        "wait for consumers to catch up, or raise the limit with 'raftmq topic alter NAME --max-depth-records N'; "
        "--overflow selects another policy; for one queue group, use 'raftmq queue set TOPIC GROUP max_depth_records=N "
        "overflow=WAY'",
    ),
    (errors.Overloaded, "send more slowly, or try again in a moment"),
    (errors.DeadlineExceeded, f"the cluster may have no quorum. {_NODES_DOWN}"),
    (errors.DataLoss, "'raftmq cluster status' names what is damaged, and how to restore it or give it up"),
    (errors.InternalError, "this is a bug: please report it with the id and the node's log"),
    (errors.NoLeader, _NODES_DOWN),
    (
        errors.NotReady,
        "'raftmq cluster status' shows what the node is waiting for. If most disks are permanently lost, "
        "'raftmq cluster recover' shows how to continue without them",
    ),
    (
        errors.TlsFailed,
        "'raftmq certs list' shows the certificates; RAFTMQ_TLS=FILE names a client's certificate, as "
        "'raftmq certs client' writes it",
    ),
    (
        errors.WrongPort,
        "'raftmq cluster status' shows the addresses for clients; 'raftmq init' gives them ports from 9401",
    ),
    (
        errors.PermissionDenied,
        "'raftmq acl list USER' shows what a user may do; an administrator can grant more with 'raftmq acl allow'",
    ),
    (
        errors.Unauthenticated,
        "authenticate with RAFTMQ_USER and RAFTMQ_PASSWORD_FILE, with RAFTMQ_TOKEN, or with a certificate in "
        "RAFTMQ_TLS",
    ),
    (
        errors.Unavailable,
        "is the cluster running? 'raftmq up' starts the nodes; --bootstrap HOST:PORT connects to other nodes",
    ),
)


def explain(error: Exception) -> CommandError:
    """Return the message, hint and exit code for an error. An error of an unexpected type is reported as a bug."""
    if isinstance(error, CommandError):
        return error
    if isinstance(error, ConfigError):
        hint = _NO_FILE if isinstance(error.__cause__, FileNotFoundError) else ""
        return CommandError(str(error), hint=hint, code=ExitCode.USAGE)
    if isinstance(error, RaftmqError):
        # After a timeout, the error that caused the retries says more than the timeout itself.
        cause = RaftmqError.by_reason.get(error.metadata.get("last_reason", ""), type(error))
        hint = next((hint for cls, hint in _HINTS if issubclass(cause, cls)), "")
        applied = {Outcome.UNKNOWN: " (the request may have succeeded)", Outcome.APPLIED: " (it has happened)"}
        return CommandError(
            f"{error.reason}: {error}{applied.get(error.outcome, '')}", hint=hint, code=_exit_code_for(error)
        )
    if isinstance(error, OSError) and error.strerror:
        return CommandError(f"{error.filename}: {error.strerror}" if error.filename else error.strerror)
    if isinstance(error, UnicodeEncodeError):
        return CommandError(
            f"{error.object[error.start : error.end]!r} cannot be encoded as UTF-8", code=ExitCode.USAGE
        )
    return CommandError(
        f"{type(error).__name__}: {error}",
        hint=f"this is a bug in raftmq: set {DEBUG_VARIABLE}=1 to see the traceback",
        code=ExitCode.FAILED,
    )


def is_debug_enabled() -> bool:
    return os.environ.get(DEBUG_VARIABLE, "") not in ("", "0")


def _exit_code_for(error: RaftmqError) -> ExitCode:
    if isinstance(error, (errors.Unavailable, errors.DeadlineExceeded, errors.Exhausted)):
        return ExitCode.UNAVAILABLE
    if isinstance(error, (errors.DataLoss, errors.InternalError)):
        return ExitCode.FAILED
    return ExitCode.REFUSED


LIMIT_S = 5
"""The timeout of DNS lookups. It is short because the command is interactive."""


def explain_unknown_host(error: Exception) -> CommandError | None:
    """Return the message for an error that an unknown host name caused, or None if it has another cause."""
    host = error.metadata.get("host", "") if isinstance(error, RaftmqError) else ""
    if not host or not (why := dns_failure_reason(host)):
        return None
    explained = explain(error)
    return CommandError(
        f"{explained.message}: the name '{host}' cannot be resolved ({why})",
        hint="check its spelling in --bootstrap or the configuration file. If the nodes advertise this name, "
        "this machine must be able to resolve it",
        code=explained.code,
    )


def dns_failure_reason(host: str) -> str:
    """Return why a host name cannot be resolved, or "" if it resolves or is an address."""
    reasons = [f"no answer from a name server within {LIMIT_S} s"]

    def look_up() -> None:
        try:
            socket.getaddrinfo(host, None)
            reasons.append("")
        except OSError as error:
            reasons.append(error.strerror or str(error))
        except UnicodeError:
            reasons.append("it is not a valid host name")

    # getaddrinfo has no time limit, so it runs in a thread that the end of the process does not wait for.
    looking = Thread(target=look_up, daemon=True)
    looking.start()
    looking.join(LIMIT_S)
    return reasons[-1]
