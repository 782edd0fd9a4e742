"""``raftmq init`` writes the cluster.yml of a new cluster."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path
from typing import Annotated

import typer

from raftmq.cli import output, process_lookup
from raftmq.cli.command_runner import DEFAULT_CONFIG, exit_on_error
from raftmq.cli.commands.access import certs
from raftmq.cli.exit_codes import CommandError, ExitCode
from raftmq.config import Address, ClusterConfig, ConfigError, parse
from raftmq.config.certificates import CertificateDirectory, make
from raftmq.config.template import FIRST_PORT, KAFKA_PORTS_FROM, Layout, render

CLUSTER = "local"
CLUSTER_OF_HOSTS = "raftmq"
LOOPBACK = "127.0.0.1"
NODES = 3
NODES_MAX = 100
PORT_MAX = 65535 - KAFKA_PORTS_FROM
DATA = "data"
DATA_OF_HOSTS = "/var/lib/raftmq"


def init(
    directory: Annotated[
        Path, typer.Argument(metavar="DIRECTORY", help="The directory to write cluster.yml to.")
    ] = Path(),
    nodes: Annotated[
        int | None,
        typer.Option(min=1, max=NODES_MAX, metavar="N", help="Number of nodes to run on this machine. Default: 3."),
    ] = None,
    hosts: Annotated[
        str | None,
        typer.Option(metavar="HOST[,...]", help="Comma-separated host names or addresses. Each host runs one node."),
    ] = None,
    first_port: Annotated[
        int,
        typer.Option(
            min=1,
            max=PORT_MAX,
            metavar="PORT",
            help="The port on which the first node accepts clients. All other port numbers are derived from it.",
        ),
    ] = FIRST_PORT,
    data: Annotated[
        str | None,
        typer.Option(
            metavar="DIR", help=f"The data directory of the nodes. Default: {DATA}, or {DATA_OF_HOSTS} with --hosts."
        ),
    ] = None,
    cluster: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help=f"The cluster's name, which cannot be changed later. Default: {CLUSTER}, or {CLUSTER_OF_HOSTS} with "
            "--hosts.",
        ),
    ] = None,
    tls: Annotated[
        bool,
        typer.Option("--tls", help="Create a secured cluster, with TLS, authentication and ACLs."),
    ] = False,
    force: Annotated[bool, typer.Option("--force", help="Overwrite an existing cluster.yml.")] = False,
) -> None:
    """Write a commented cluster.yml, by default for three nodes on this machine.

    \b
    raftmq init && raftmq up
    raftmq init --hosts 10.0.1.11,10.0.2.12,10.0.3.13 --cluster production --tls
    """
    if hosts is not None and nodes is not None:
        raise typer.BadParameter("conflicts with --hosts, which creates one node per host", param_hint="--nodes")
    if hosts is None:
        layout = Layout(cluster or CLUSTER, [LOOPBACK] * (nodes or NODES), first_port, data or DATA, tls)
    else:
        named = [host.strip() for host in hosts.split(",")]
        layout = Layout(cluster or CLUSTER_OF_HOSTS, named, first_port, data or DATA_OF_HOSTS, tls)
    file = directory / DEFAULT_CONFIG
    with exit_on_error():
        made = write(file, layout, replace=force)
        if tls:
            with certs.explain_signing_errors():
                make(CertificateDirectory.from_config_file(file))
        _print_next_steps(file, layout, made)


def write(file: Path, layout: Layout, *, replace: bool = False) -> ClusterConfig:
    """Write the configuration file. Raises CommandError if it is invalid, or exists and `replace` is not set."""
    text = render(layout)
    try:
        made = parse(text, source=str(file), base=file.resolve().parent)
    except ConfigError as error:
        raise CommandError(
            "\n  ".join(["these options would produce an invalid configuration:", *error.problems]), code=ExitCode.USAGE
        ) from error
    file.parent.mkdir(parents=True, exist_ok=True)
    try:
        with file.open("w" if replace else "x", encoding="utf-8") as opened:
            opened.write(text)
    except FileExistsError:
        raise CommandError(
            f"{file} already exists and was not changed", hint="use --force to overwrite it", code=ExitCode.USAGE
        ) from None
    return made


def offer_to_create_config(file: Path) -> None:
    """Offer to write a cluster.yml for local nodes. Raises CommandError unless a user at a terminal agrees.

    A script that runs in the wrong directory must not start an empty cluster there and send records to it.
    """
    nowhere = CommandError(
        f"there is no {file} in {Path.cwd()}",
        hint="run 'raftmq init && raftmq up' to create one and start three local nodes, or use --config FILE",
        code=ExitCode.USAGE,
    )
    if not (sys.stdin.isatty() and output.notices.is_terminal):
        raise nowhere
    question = f"There is no {file} in {Path.cwd()}. Write one, and start its {NODES} nodes on this machine?"
    if not typer.confirm(question, default=True, err=True):
        raise nowhere
    write(file, Layout(CLUSTER, [LOOPBACK] * NODES))
    output.print_notice(f"wrote {file}; the nodes keep their data in {Path.cwd() / DATA}")


FIRST_LOGIN = "To log in, create a user with 'raftmq user add NAME' and 'raftmq acl grant NAME administrator'"
PROGRAMS = (
    "Each application needs a certificate and ACLs: 'raftmq certs client NAME', and for example "
    "'raftmq acl grant NAME producer --topic TOPIC'"
)


def _print_next_steps(file: Path, layout: Layout, made: ClusterConfig) -> None:
    option = "" if file == DEFAULT_CONFIG else f" --config {shlex.quote(str(file))}"
    count = output.format_count(len(made.nodes), "node")
    if layout.is_local:
        output.print_notice(f"wrote {file}: {count} on this machine. Next: raftmq up{option}")
        addresses = [address for node in made.nodes for address in made.node(node.id).bind_addresses]
        if taken := [address for address in addresses if process_lookup.bind_failure_reason(address)]:
            output.print_notice(
                f"{taken[0]} is already in use: stop the process that listens there, or choose other ports with "
                "--first-port"
            )
        if layout.tls:
            output.print_notice(PROGRAMS)
        return
    output.print_notice(f"wrote {file}: {count}. Next: copy it to each host, and start its node there")
    for node in made.nodes:
        output.print_notice(f"  {node.host}: raftmq serve --node {node.id}{option}")
    if layout.tls:
        output.print_notice(
            "Also copy certs/ca.pem, certs/access.seed and each node's certificate and key to its host. Keep "
            "certs/ca.key here: anyone who has it can issue certificates. raftmq commands use certs/admin.pem, which "
            "has full access"
        )
        output.print_notice(PROGRAMS)
        console = Address(made.nodes[0].host, made.nodes[0].http_port)
        output.print_notice(f"The console is at https://{console}. {FIRST_LOGIN}")
    else:
        output.print_notice(
            "Nothing is encrypted, and anyone who can reach the nodes' ports can read and change everything: restrict "
            "access with a firewall, or use --tls. The console and the Kafka, AMQP and SQS ports are off until you "
            "uncomment their lines"
        )
