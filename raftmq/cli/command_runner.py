"""Provides what all commands share: common options, the cluster connection, the event loop and error reporting."""

from __future__ import annotations

import asyncio
import functools
import inspect
import os
import select
import signal
import sys
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, fields, is_dataclass
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NoReturn

import typer
import uvloop

import raftmq
import raftmq.config
from raftmq.cli import exit_codes, output
from raftmq.cli.exit_codes import CommandError, ExitCode, explain_unknown_host
from raftmq.common.tls.diagnosis import speaks_tls
from raftmq.common.virtual_hosts import stored_name, stored_pattern
from raftmq.config import BOOTSTRAP_VARIABLE, CONFIG_VARIABLE, Address, ConfigError
from raftmq.config.default_paths import DEFAULT_CONFIG as DEFAULT_CONFIG
from raftmq.errors import DeadlineExceeded, QueueFull, RaftmqError, Unavailable

if TYPE_CHECKING:
    from raftmq.client import Client
    from raftmq.config import ClusterConfig

CLIENT_ID_VARIABLE = "RAFTMQ_CLIENT_ID"
"""The environment variable with a command's client id. Its requests count towards that client's quota."""
TLS_VARIABLE = "RAFTMQ_TLS"
"""The environment variable with the path of a client certificate file, as 'raftmq certs client' writes it."""
CONNECT_TIMEOUT_MS = 5_000
LOOK_UP_S = 10
"""The timeout of read-only requests. A node waits 5 s for a leader before it reports that there is none."""
RETRY_NOTICE_AFTER_MS = 1_000
"""Shorter waits, such as for an election, are not reported to the user."""
RETRY_NOTICE_INTERVAL_S = 30
READER_POLL_INTERVAL_S = 0.5

ConfigOption = Annotated[
    Path, typer.Option("--config", envvar=CONFIG_VARIABLE, metavar="FILE", help="The cluster's configuration file.")
]
BootstrapOption = Annotated[
    str | None,
    typer.Option(
        "--bootstrap",
        envvar=BOOTSTRAP_VARIABLE,
        metavar="HOST:PORT[,...]",
        help="Comma-separated node addresses to connect to, instead of those in the configuration file.",
    ),
]
Work = Coroutine[Any, Any, None]
"""The coroutine that a command runs on the event loop."""
JsonOption = Annotated[bool, typer.Option("--json", help="Print JSON instead of a table.")]
TopicArgument = Annotated[
    str, typer.Argument(metavar="TOPIC", help="The topic's name.", show_default=False, callback=stored_name)
]
PartitionsOption = Annotated[
    list[int] | None,
    typer.Option("--partition", "-p", min=0, help="Limit the command to this partition. Can be repeated."),
]
YesOption = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")]
GroupArgument = Annotated[
    str,
    typer.Argument(
        metavar="GROUP",
        help="The name of the queue group: a work queue on the topic, whose consumers share its messages.",
        show_default=False,
    ),
]


def confirm(question: str) -> None:
    """Ask for confirmation of an irreversible action.

    Raises typer.Abort if the answer is no, and CommandError if there is no terminal to ask on.
    """
    try:
        agreed = typer.confirm(question)
    except typer.Abort:
        if sys.stdin.isatty():
            raise  # Ctrl-C, or Ctrl-D
        print()  # the question stays on a line of its own
        raise CommandError(
            "nothing was done: this command asks for confirmation, but standard input is not a terminal",
            hint="--yes skips the confirmation",
            code=ExitCode.USAGE,
        ) from None
    if not agreed:
        raise typer.Abort


class RetryNotifier:
    """A retry callback that tells the user why a topic is unavailable: after 1 s, and then at most every 30 s."""

    def __init__(self, name: str, *, reads: bool = False, clock: Callable[[], float] = time.monotonic) -> None:
        self._name = name
        self._access_adjective = "readable" if reads else "writable"
        self._clock = clock
        self._quiet_until = 0.0

    def __call__(self, error: RaftmqError, waited_ms: int) -> None:
        now = self._clock()
        if waited_ms < RETRY_NOTICE_AFTER_MS or now < self._quiet_until:
            return
        self._quiet_until = now + RETRY_NOTICE_INTERVAL_S
        if isinstance(error, QueueFull):
            output.print_notice(f"{self._name} is full: waiting for capacity ({error.message})")
        else:
            output.print_notice(
                f"{self._name} is not {self._access_adjective} right now, retrying ({error.reason}: {error.message})"
            )


def certificates(cluster: ClusterConfig) -> Path | raftmq.Tls | None:
    """Return the TLS certificates for ``raftmq.connect`` that the cluster's configuration names, or None.

    While the cluster moves to TLS, this is None as long as some node accepts only plain text.
    """
    for node in cluster.nodes if cluster.accepts_both else ():
        address = cluster.node(node.id).client_address
        with suppress(OSError):
            if not speaks_tls(address.host, address.port):
                return None
    return cluster.client_tls


@dataclass(frozen=True)
class Target:
    """The cluster that a command connects to: the given addresses, or else those in a configuration file."""

    bootstrap: BootstrapOption = None
    config: ConfigOption = DEFAULT_CONFIG

    @property
    def addresses(self) -> str:
        """Client addresses, as `raftmq.connect` takes them. Raises CommandError, ConfigError."""
        if not self.bootstrap:
            cluster = self._load_cluster_config()
            return ",".join(str(cluster.node(node.id).client_address) for node in cluster.nodes)
        try:
            return ",".join(str(Address.parse(part)) for part in self.bootstrap.split(","))
        except ValueError as error:
            raise CommandError(f"--bootstrap: {error}", code=ExitCode.USAGE) from error

    @property
    def configured_node_ids(self) -> tuple[int, ...]:
        """The ids of the nodes in the configuration file, or an empty tuple if --bootstrap was given."""
        return () if self.bootstrap else tuple(node.id for node in self._load_cluster_config().nodes)

    def _load_cluster_config(self) -> ClusterConfig:
        try:
            return raftmq.config.load(self.config)
        except ConfigError as error:
            if not isinstance(error.__cause__, FileNotFoundError):
                raise
            hint = "connect with --bootstrap HOST:PORT instead, or create a new cluster.yml with 'raftmq init'"
            raise CommandError(str(error), hint=hint, code=ExitCode.USAGE) from error

    def client(self, waits: Callable[[RaftmqError, int], None] | None = None) -> Client:
        """Return a client for interactive use, which fails quickly if no node responds.

        Before each retry, it calls `waits` with the error and the milliseconds waited so far.
        """
        retry = raftmq.RetryPolicy(on_wait=waits)
        client_id = os.environ.get(CLIENT_ID_VARIABLE, "")
        return raftmq.connect(
            self.addresses, connect_timeout_ms=CONNECT_TIMEOUT_MS, retry=retry, client_id=client_id, tls=self.tls
        )

    @property
    def tls(self) -> Path | raftmq.Tls | None:
        """The certificates for connections to the nodes, or None for plain text."""
        if named := os.environ.get(TLS_VARIABLE):
            return Path(named)
        return None if self.bootstrap else certificates(self._load_cluster_config())

    @asynccontextmanager
    async def client_during_outage(self) -> AsyncIterator[Client]:
        """Open a client without fetching the topics, which a restarted node serves only once there is a controller."""
        client = self.client()
        try:
            yield client
        finally:
            await client.close()

    @asynccontextmanager
    async def lookup_client(self) -> AsyncIterator[Client]:
        """Open a client for short read-only commands, with a time limit of `LOOK_UP_S` seconds.

        On a timeout, this raises the most informative error that the retries saw.
        """
        reasons: list[RaftmqError] = []
        try:
            async with asyncio.timeout(LOOK_UP_S), self.client(lambda error, _: reasons.append(error)) as client:
                yield client
        except TimeoutError:
            # An error response from one node is more informative than the failure to reach another.
            answered = [error for error in reasons if type(error) is not Unavailable] or reasons
            raise answered[-1] if answered else DeadlineExceeded(f"no answer within {LOOK_UP_S} s") from None


@asynccontextmanager
async def stop_on_broken_pipe() -> AsyncIterator[None]:
    """Raise BrokenPipeError in this context as soon as the process that reads standard output exits.

    Otherwise, a command that waits for the next record would notice only on its next write.
    """
    output_end = select.poll()
    output_end.register(sys.stdout.fileno(), 0)  # poll always reports errors: no event has to be requested

    async def watch(limit: asyncio.Timeout) -> None:
        while not any(event & select.POLLERR for _, event in output_end.poll(0)):  # noqa: ASYNC110  no event for this
            await asyncio.sleep(READER_POLL_INTERVAL_S)
        limit.reschedule(asyncio.get_running_loop().time())

    try:
        async with asyncio.timeout(None) as limit:
            watching = asyncio.create_task(watch(limit))
            try:
                yield
            finally:
                watching.cancel()
    except TimeoutError:
        raise BrokenPipeError from None


async def _run_until_sigterm(command: Callable[[], Work]) -> None:
    """Run a command, and treat SIGTERM like Ctrl-C. A second SIGTERM exits immediately.

    This lets a consumer leave its group, and a worker release its messages.
    """
    loop = asyncio.get_running_loop()
    task = asyncio.current_task()
    assert task is not None

    def end() -> None:
        loop.remove_signal_handler(signal.SIGTERM)
        task.cancel()

    loop.add_signal_handler(signal.SIGTERM, end)
    await command()


def client_command(function: Callable[..., Work]) -> Callable[..., None]:
    """Turn `function` into a command with --bootstrap and --config, which it receives as a `Target`.

    Other parameters may also be dataclasses of shared options. Each field becomes an option, and needs a default.

    `function` must reject invalid usage before its first request. If it prompts the user, it must be a plain function
    that returns a coroutine, because Ctrl-C would not interrupt a prompt inside the event loop.
    """
    parameters = _keyword_parameters(function)
    shared: dict[str, Any] = {
        parameter.name: parameter.annotation for parameter in parameters if is_dataclass(parameter.annotation)
    }

    @functools.wraps(function)
    def command(**options: Any) -> None:
        for name, kind in shared.items():
            options[name] = kind(**{field.name: options.pop(field.name) for field in fields(kind)})
        work = function(**options)
        run(lambda: work)

    target, *others = [
        _keyword_parameters(shared[parameter.name]) if parameter.name in shared else [parameter]
        for parameter in parameters
    ]
    options = list(chain(*others))
    at = -1 if options and options[-1].annotation == JsonOption else len(options)
    options[at:at] = target
    command.__signature__ = inspect.Signature(options)  # type: ignore[attr-defined]
    return command


def _keyword_parameters(function: Callable[..., Any]) -> list[inspect.Parameter]:
    parameters = inspect.signature(function, eval_str=True).parameters.values()
    return [parameter.replace(kind=inspect.Parameter.KEYWORD_ONLY) for parameter in parameters]


def run(command: Callable[[], Work]) -> None:
    """Run an async command to completion, and convert its errors to an exit code (typer.Exit)."""
    with exit_on_error(), asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(_run_until_sigterm(command))


@contextmanager
def exit_on_error() -> Iterator[None]:
    """Turn every error that leaves this context into a message and an exit code (typer.Exit)."""
    try:
        yield
        sys.stdout.flush()
    except KeyboardInterrupt, asyncio.CancelledError:
        raise typer.Exit(ExitCode.INTERRUPTED) from None
    except BrokenPipeError:  # the reader of the output has ended (`| head`)
        output.discard_output(sys.stdout)
        raise typer.Exit(ExitCode.OK) from None
    except typer.Exit, typer.Abort, typer.BadParameter:
        raise
    except Exception as error:  # noqa: BLE001  every error gets a message
        fail(_stdout_write_error() or error)


def _stdout_write_error() -> CommandError | None:
    """Return an error if standard output cannot be written, for example to a full disk, or None otherwise."""
    try:
        sys.stdout.flush()
    except OSError as error:
        output.discard_output(sys.stdout)
        if not isinstance(error, BrokenPipeError):
            return CommandError(f"the output cannot be written: {error.strerror}")
    return None


def fail(error: Exception) -> NoReturn:
    """Print an error for the user, and end the process with its exit code (typer.Exit)."""
    raise typer.Exit(explain_error(error)) from None


def explain_error(error: Exception) -> ExitCode:
    """Print an error for the user, and return its exit code. With RAFTMQ_DEBUG=1, raise the error instead."""
    if exit_codes.is_debug_enabled():
        raise error
    explained = explain_unknown_host(error) or exit_codes.explain(error)
    output.print_error(explained.message, explained.hint)
    return explained.code


def stored_patterns(patterns: list[str] | None) -> list[str] | None:
    """Convert the topic names or patterns of a repeatable parameter, as its callback."""
    return patterns and [stored_pattern(pattern) for pattern in patterns]
