"""The options that the ``raftmq mirror`` commands share: the topics, and the connection to their source."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import typer

import raftmq
from raftmq.cli.command_runner import stored_patterns
from raftmq.cli.exit_codes import CommandError, ExitCode, explain
from raftmq.common.secret_files import read_secret_file
from raftmq.errors import RaftmqError, Unauthenticated
from raftmq.mirror.raftmq_source import RaftmqSource
from raftmq.mirror.source import MirrorSource, Warn

CREDENTIAL_VARIABLES = ("RAFTMQ_USER", "RAFTMQ_TOKEN", "RAFTMQ_TOKEN_FILE")

TopicsArgument = Annotated[
    list[str],
    typer.Argument(
        metavar="TOPIC", callback=stored_patterns, help="Topic names, or patterns such as 'orders.*' or '*'."
    ),
]
ExcludeOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="TOPIC",
        callback=stored_patterns,
        help="A topic name or pattern to exclude from mirroring. Can be repeated.",
    ),
]
TlsOption = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE",
        help="The client certificate for TLS connections to the source raftmq cluster. If the source does not "
        "require client certificates, give its CA certificate (ca.pem).",
    ),
]
UserOption = Annotated[
    str | None, typer.Option(metavar="NAME", help="The user name for logging in to the source raftmq cluster.")
]
PasswordFileOption = Annotated[
    Path | None, typer.Option(metavar="FILE", help="A file with the password of --source-user.")
]


@dataclass(frozen=True)
class SourceOptions:
    """The cluster to copy from, and how to authenticate to it."""

    from_kafka: Annotated[
        str | None, typer.Option(metavar="HOST:PORT[,...]", help="Copy from the Kafka cluster with these brokers.")
    ] = None
    kafka_config: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", help="A file of librdkafka properties (NAME=VALUE), such as those for SASL and TLS."
        ),
    ] = None
    from_raftmq: Annotated[
        str | None, typer.Option(metavar="HOST:PORT[,...]", help="Copy from the raftmq cluster with these nodes.")
    ] = None
    source_tls: TlsOption = None
    source_user: UserOption = None
    source_password_file: PasswordFileOption = None

    def check(self) -> None:
        raftmq_options = self.source_tls or self.source_user or self.source_password_file
        if bool(self.from_kafka) == bool(self.from_raftmq):
            problem = "exactly one of --from-kafka and --from-raftmq must be given"
        elif self.from_kafka and raftmq_options:
            problem = "--source-tls and --source-user need --from-raftmq; for Kafka, use --kafka-config"
        elif self.from_raftmq and self.kafka_config:
            problem = "--kafka-config needs --from-kafka"
        elif bool(self.source_user) != bool(self.source_password_file):
            problem = "--source-user and --source-password-file must be given together"
        elif self.source_tls and not self.source_user and any(map(os.environ.get, CREDENTIAL_VARIABLES)):
            problem = "--source-user must be given, because the credentials in the environment are for this cluster"
        else:
            return
        raise CommandError(problem, code=ExitCode.USAGE)

    @asynccontextmanager
    async def connect(self, warn: Warn) -> AsyncIterator[MirrorSource]:
        if self.from_raftmq:
            password = _read(self.source_password_file).partition("\n")[0] if self.source_password_file else None
            client = raftmq.connect(self.from_raftmq, tls=self.source_tls, user=self.source_user, password=password)
            async with AsyncExitStack() as stack:
                try:
                    await stack.enter_async_context(client)
                except RaftmqError as error:
                    raise _source_connection_error(error, self.from_raftmq) from None
                yield RaftmqSource(client)
            return
        config = _parse_properties(self.kafka_config) if self.kafka_config else {}
        try:
            from raftmq.mirror.kafka_source import connect_kafka
        except ModuleNotFoundError as error:
            hint = "install it with: pip install confluent-kafka"
            raise CommandError(f"--from-kafka needs the package {error.name}", hint=hint) from None
        async with connect_kafka(self.from_kafka or "", config, warn) as source:
            yield source


@dataclass(frozen=True)
class RaftmqSourceOptions:
    """The options of a command whose source cannot be Kafka."""

    from_raftmq: Annotated[
        str, typer.Option(metavar="HOST:PORT[,...]", help="The nodes of the cluster in which the topics were promoted.")
    ] = ""
    source_tls: TlsOption = None
    source_user: UserOption = None
    source_password_file: PasswordFileOption = None

    def to_source_options(self) -> SourceOptions:
        if not self.from_raftmq:
            raise CommandError("--from-raftmq must be given", code=ExitCode.USAGE)
        options = SourceOptions(
            None, None, self.from_raftmq, self.source_tls, self.source_user, self.source_password_file
        )
        options.check()
        return options


def _source_connection_error(error: RaftmqError, addresses: str) -> CommandError:
    """Build the error for a failed connection to the source raftmq cluster, with a hint that names the source's
    options. The usual hints would name the destination's options.
    """
    if isinstance(error, Unauthenticated):
        action = "log in to"
        hint = "check --source-user, --source-password-file and --source-tls"
    else:
        action = "connect to"
        hint = "check --from-raftmq, and --source-tls if the source uses TLS"
    return CommandError(
        f"cannot {action} the source cluster at {addresses}: {error}", hint=hint, code=explain(error).code
    )


def _read(path: Path) -> str:
    try:
        return read_secret_file(path)
    except OSError as error:
        raise CommandError(f"{path} cannot be read: {error.strerror}", code=ExitCode.USAGE) from None


def _parse_properties(path: Path) -> dict[str, str]:
    """Parse a file of NAME=VALUE lines. Errors never quote a line, because it may hold a password."""
    properties = {}
    for number, line in enumerate(_read(path).splitlines(), 1):
        if line.strip() and not line.lstrip().startswith("#"):
            name, separator, value = line.partition("=")
            if not separator:
                raise CommandError(f"line {number} of {path} must have the form NAME=VALUE", code=ExitCode.USAGE)
            properties[name.strip()] = value.strip()
    return properties
