"""Provides the entry point of the ``raftmq`` command.

A command's module is imported only when that command runs, so that a restarting node does not spend time importing the
simulator. All slow imports happen inside ``main``, where Ctrl-C already produces the right exit code.
"""

from __future__ import annotations

import gc
import os
import signal
import sys
from collections.abc import Iterable
from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import typer

SECTIONS = {
    "Run nodes": {
        "init": "Write a commented cluster.yml, by default for three nodes on this machine.",
        "up": "Start all configured nodes on this machine, and show their status until Ctrl-C stops them.",
        "down": "Stop the nodes that 'raftmq up' started, one at a time.",
        "serve": "Run one node in the foreground. On SIGTERM, it transfers its leaderships before it exits.",
        "logs": "Print the logs of the nodes that 'raftmq up' started, merged by time.",
        "config": "Validate or print the configuration.",
    },
    "Send and receive": {
        "produce": "Send each input line as a record, and wait until all are acknowledged.",
        "consume": "Print the records of a topic. With --follow, keep printing new ones.",
        "publish": "Publish each input line to an exchange, which routes it to topics.",
        "request": "Send a request, and print the first reply to it.",
    },
    "Manage topics and queues": {
        "topic": "Manage topics, search their records, and list their producers.",
        "queue": "Use topics as queues: receive messages, and manage work queues (queue groups) and dead letters.",
        "exchange": "Manage exchanges and bindings, and show where a record would be routed.",
        "vhost": "Manage AMQP virtual hosts.",
        "policy": "Manage policies, which apply settings to all queues and exchanges whose names match a pattern.",
        "group": "Manage consumer groups and their offsets.",
        "transaction": "List, describe and abort transactions.",
        "definitions": "Create or update the topics, queues, exchanges, users and ACLs that a file lists.",
        "apply": "Apply exactly the change that --dry-run previewed as a plan. Nothing is changed if the plan is out "
        "of date.",
    },
    "Operate a cluster": {
        "cluster": "Show the cluster's status, and manage nodes, replicas and leaders.",
        "connection": "List and close the client connections of all protocols.",
        "explain": "Diagnose the cluster, a partition, a consumer group, a queue, a node or a record.",
        "backup": "Back up a running cluster: topics, records, consumer offsets, queues, exchanges and quotas.",
        "restore": "Create the data directories of a new cluster from a backup. No node needs to be running.",
        "verify": "Check a stopped node's data directory, or a backup, for lost or damaged data.",
        "export": "Write the committed records of a backed-up topic to a Parquet file. No node needs to be running.",
        "mirror": "Copy topics with their offsets from Kafka or another raftmq cluster, and promote the copies to make "
        "them writable.",
        "rabbitmq": "Migrate from RabbitMQ: import definitions and move messages.",
    },
    "Control access": {
        "user": "Manage users, passwords and access keys.",
        "acl": "Manage access control lists (ACLs).",
        "quota": "Manage client quotas.",
        "certs": "Create, renew and list TLS certificates.",
        "whoami": "Show the user that this command is authenticated as.",
    },
    "Test and measure": {
        "demo": "Show that no acknowledged record is lost when a node is killed.",
        "chaos": "Run chaos experiments on real processes, and check the results.",
        "conformance": "Test a client library in any language under faults, and report a verdict.",
        "sim": "Simulate clusters under faults, and check that no acknowledged data is lost.",
        "bench": "Run benchmarks, and compare the results with raw gRPC and disk performance on the same machine.",
    },
    "Tools": {
        "protos": "Write the .proto files and the descriptor set of the gRPC API to a directory.",
        "completion": "Print a shell completion script.",
        "version": "Print the version of raftmq.",
        "help": "Show the help of a command, or list all commands.",
    },
}
"""The commands by their section in ``--help``. Each summary equals the first paragraph of the command's own help. The
overview uses these copies, because importing all commands takes seconds."""
VERBS = {verb: summary for section in SECTIONS.values() for verb, summary in section.items()}

_PACKAGES = {
    "nodes": "init up down serve logs config",
    "messages": "produce consume publish request",
    "resources": "topic queue exchange vhost policy group transaction definitions apply",
    "operations": "cluster connection explain",
    "backups": "backup restore verify export",
    "mirrors": "mirror",
    "rabbitmq": "rabbitmq",
    "access": "user acl quota certs whoami",
    "demo": "demo",
    "bench": "bench",
    "testing": "chaos conformance sim",
    "tools": "protos completion version help",
}
"""The packages of ``raftmq.cli.commands``, each with its subcommands."""
_MODULES = {
    "up": "up_down",
    "down": "up_down",
    "request": "publish",
    "demo": "command",
    "bench": "command",
    "rabbitmq": "command",
    "version": "version_and_help",
    "help": "version_and_help",
}
"""The modules that are not named after their subcommand."""

COMPLETING = "_RAFTMQ_COMPLETE"
"""The environment variable that shells set to request tab completions."""


def module_of(verb: str) -> str:
    """Return a subcommand's module, which defines either a Typer ``app`` or a function named after the subcommand."""
    package = next(package for package, verbs in _PACKAGES.items() if verb in verbs.split())
    return f"raftmq.cli.commands.{package}.{_MODULES.get(verb, verb)}"


def build(verbs: Iterable[str] = tuple(VERBS)) -> typer.Typer:
    """Build the command-line application with the given subcommands."""
    from raftmq.cli import root_command

    app = root_command.app()
    for verb in verbs:
        module = import_module(module_of(verb))
        if hasattr(module, "app"):
            app.add_typer(module.app, name=verb)
        else:
            app.command(verb)(getattr(module, verb))
    return app


def command_line_for(first: str) -> typer.Typer:
    """Build the command line for a first argument, importing only the commands that it needs."""
    if first in VERBS:
        return build([first])
    if COMPLETING in os.environ:
        return build()
    overview = build(())
    for title, section in SECTIONS.items():
        for verb, summary in section.items():
            overview.command(verb, help=summary, rich_help_panel=title)(lambda: None)  # listed, but never run
    return overview


def _try_serve_fast_path() -> None:
    """Start a node without loading the full CLI if the command is ``serve`` with at most --node and --config."""
    if sys.argv[1:2] == ["serve"] and COMPLETING not in os.environ:
        from raftmq.cli import run_node

        if wanted := run_node.parse_simple_arguments(sys.argv[2:]):
            gc.disable()
            run_node.import_server_modules()
            gc.freeze()
            gc.enable()
            sys.exit(run_node.run(*wanted))


def _reopen_closed_std_streams() -> None:
    """Open /dev/null in place of each closed standard stream, as after ``2>&-``.

    Otherwise, the next file to be opened would reuse the descriptor, and the event loop would abort the process.
    """
    for number in range(3):
        try:
            os.fstat(number)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # takes the lowest free number, which is `number`
            os.set_inheritable(number, True)
    sys.stdin = sys.stdin or os.fdopen(0, closefd=False)
    sys.stdout = sys.stdout or os.fdopen(1, "w", closefd=False)
    sys.stderr = sys.stderr or os.fdopen(2, "w", closefd=False)


def main() -> None:
    """Run the ``raftmq`` script or ``python -m raftmq``. This does not return."""
    if sys.argv[1:2] == ["serve"]:
        signal.signal(signal.SIGHUP, signal.SIG_IGN)  # until the node handles it
    try:
        _reopen_closed_std_streams()
        # Imports create no garbage, and the collector would repeatedly scan all objects that they create.
        gc.set_threshold(100_000, 20, 20)
        # gRPC's own messages would come before the error that explains them. It reads this when it is imported.
        os.environ.setdefault("GRPC_VERBOSITY", "NONE")
        _try_serve_fast_path()
        command = command_line_for(sys.argv[1] if len(sys.argv) > 1 else "")
        gc.freeze()
        command(prog_name="raftmq")
    except SystemExit as end:
        if end.code == 2 and COMPLETING not in os.environ:  # exit_codes.ExitCode.USAGE
            from raftmq.cli.suggestions import suggestion_for

            if hint := suggestion_for(sys.argv[1:]):
                print(hint, file=sys.stderr)
        raise
    except KeyboardInterrupt:
        sys.exit(130)  # exit_codes.ExitCode.INTERRUPTED, which may not be imported yet
    except Exception as error:  # noqa: BLE001  errors before a command's work, such as in its options
        from raftmq.cli import command_runner

        sys.exit(command_runner.explain_error(error))
    sys.exit(0)
