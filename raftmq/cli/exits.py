"""Exit codes of commands, and messages for errors."""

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
    OK = 0
    FAILED = 1
    USAGE = 2
    UNAVAILABLE = 3
    REFUSED = 4
    INTERRUPTED = 130


EXIT_CODES_HELP = """\b
Exit codes:
  0  done
  1  a check failed, or raftmq itself did
  2  wrong usage or configuration
  3  the cluster cannot be reached, or cannot do it now
  4  the cluster refuses it (not found, exists already, ...)
  130  Ctrl-C or SIGTERM ended it
"""


class CommandError(Exception):
    """A command cannot go on. ``hint`` says what to do next."""

    def __init__(self, message: str, *, hint: str = "", code: ExitCode = ExitCode.FAILED) -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint
        self.code = code


_AWAY = (
    "'raftmq cluster status' shows which nodes are away: it works again when enough of them are back. If their disks "
    "are lost for good, 'raftmq cluster recover' shows how the others go on without them"
)

_NO_FILE = "'raftmq init' writes a cluster.yml for a new cluster"

_HINTS: tuple[tuple[type[RaftmqError], str], ...] = (
    (errors.UnknownTopic, "'raftmq topic list' shows the topics; 'raftmq topic create NAME' makes one"),
    (errors.UnknownPartition, "'raftmq topic describe NAME' shows the partitions"),
    (errors.AlreadyExists, "'raftmq topic describe NAME' and 'raftmq cluster status' show what there is"),
    (errors.UnknownGroup, "'raftmq group list' shows those that have members or committed offsets"),
    (errors.UnknownTransaction, "'raftmq transaction list' shows the transactional ids"),
    (errors.GroupNotEmpty, "stop its members first; 'raftmq group describe GROUP' shows them"),
    (errors.UnknownQueueGroup, "'raftmq queue list TOPIC' shows them; the first 'raftmq queue receive' makes one"),
    (errors.UnknownExchange, "'raftmq exchange list' shows them; 'raftmq exchange declare NAME --kind KIND' makes one"),
    (errors.UnknownBinding, "'raftmq exchange list' shows the bindings: name one as it stands there"),
    (errors.Unroutable, "'raftmq exchange trace EXCHANGE --routing-key KEY' shows why"),
    (errors.UnknownOperation, "'raftmq cluster operations' shows them"),
    (errors.UnknownPlan, "make another one: the same command with --dry-run"),
    (errors.PlanOutdated, "make another one: the same command with --dry-run"),
    (errors.UnknownNode, "'raftmq cluster status' shows the nodes"),
    (errors.NotEnoughReplicas, _AWAY),
    (errors.MessageTooLarge, "send smaller batches, or raise limits.max_batch_bytes or the topic's max_batch_bytes"),
    (
        errors.KeyRequired,
        "--key or --key-separator says what the key is; 'raftmq topic settings NAME' shows the policy",
    ),
    (
        errors.StorageFull,
        "'raftmq cluster status' shows which disks are low; delete topics, shorten retention, or add space",
    ),
    (
        errors.QueueFull,
        "consumers make room; 'raftmq topic alter NAME --max-depth-records N' allows more, --overflow other ways; for "
        "one queue group 'raftmq queue set TOPIC GROUP max_depth_records=N overflow=WAY'",
    ),
    (errors.Overloaded, "send more slowly, or try again in a moment"),
    (errors.DeadlineExceeded, f"it may be that no quorum is there. {_AWAY}"),
    (errors.DataLoss, "the node's log names the damaged entry; a copy on another node may be whole"),
    (errors.InternalError, "this is a bug: please report it with the id and the node's log"),
    (errors.NoLeader, _AWAY),
    (
        errors.TlsFailed,
        "'raftmq certs list' shows what there is; RAFTMQ_TLS=FILE names a client's certificate, as "
        "'raftmq certs client' writes it",
    ),
    (
        errors.WrongPort,
        "'raftmq cluster status' shows the addresses for clients; 'raftmq init' gives them ports from 9401",
    ),
    (
        errors.PermissionDenied,
        "'raftmq acl list USER' shows what a user may do; 'raftmq acl allow', by an administrator, allows more",
    ),
    (
        errors.Unauthenticated,
        "RAFTMQ_USER and RAFTMQ_PASSWORD_FILE, or RAFTMQ_TOKEN, or the certificate in RAFTMQ_TLS, say who calls",
    ),
    (errors.Unavailable, "is it running? 'raftmq up' starts the nodes; --bootstrap HOST:PORT asks others"),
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
        applied = {Outcome.UNKNOWN: " (it may have happened)", Outcome.APPLIED: " (it has happened)"}
        return CommandError(f"{error.reason}: {error}{applied.get(error.outcome, '')}", hint=hint, code=_code(error))
    if isinstance(error, OSError) and error.strerror:
        return CommandError(f"{error.filename}: {error.strerror}" if error.filename else error.strerror)
    if isinstance(error, UnicodeEncodeError):
        return CommandError(f"{error.object[error.start : error.end]!r} is no text that UTF-8 has", code=ExitCode.USAGE)
    return CommandError(
        f"{type(error).__name__}: {error}",
        hint=f"this is a bug in raftmq: {DEBUG_VARIABLE}=1 shows where",
        code=ExitCode.FAILED,
    )


def debugging() -> bool:
    return os.environ.get(DEBUG_VARIABLE, "") not in ("", "0")


def _code(error: RaftmqError) -> ExitCode:
    if isinstance(error, (errors.Unavailable, errors.DeadlineExceeded, errors.Exhausted)):
        return ExitCode.UNAVAILABLE
    if isinstance(error, (errors.DataLoss, errors.InternalError)):
        return ExitCode.FAILED
    return ExitCode.REFUSED


LIMIT_S = 5
"""How long to wait for name servers: a person waits for the command."""


def explain_unknown_name(error: Exception) -> CommandError | None:
    """Return the message for an error that an unknown host name causes; None: the error has another cause."""
    host = error.metadata.get("host", "") if isinstance(error, RaftmqError) else ""
    if not host or not (why := why_unresolved(host)):
        return None
    explained = explain(error)
    return CommandError(
        f"{explained.message}: the name '{host}' cannot be resolved ({why})",
        hint="check how it is spelled, in --bootstrap or the configuration file. If the nodes call themselves so, this "
        "machine has to know the name, too",
        code=explained.code,
    )


def why_unresolved(host: str) -> str:
    """Return why a host name cannot be resolved; empty: it can be resolved, or is an address."""
    reasons = [f"no answer from a name server within {LIMIT_S} s"]

    def look_up() -> None:
        try:
            socket.getaddrinfo(host, None)
            reasons.append("")
        except OSError as error:
            reasons.append(error.strerror or str(error))
        except UnicodeError:
            reasons.append("it is no host name")

    # getaddrinfo has no time limit, so it runs in a thread that the end of the process does not wait for.
    looking = Thread(target=look_up, daemon=True)
    looking.start()
    looking.join(LIMIT_S)
    return reasons[-1]
