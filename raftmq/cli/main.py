"""Provides the entry point of the ``raftmq`` command.

A command's module is imported only when that command runs, so that a restarting node does not spend time importing the
simulator. All slow imports happen inside ``main``, where Ctrl-C already produces the right exit code.
"""

from __future__ import annotations

import gc
import os
import sys
from collections.abc import Iterable
from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import typer

VERBS = {
    "init": "Write a commented cluster.yml, by default for three nodes on this machine.",
    "up": "Start all configured nodes on this machine, and show their status until Ctrl-C stops them.",
    "down": "Stop the nodes that 'raftmq up' started, one at a time.",
    "serve": "Run one node in the foreground. On SIGTERM, it transfers its leaderships before it exits.",
    "topic": "Manage topics, search their records, and list their producers.",
    "exchange": "Manage exchanges and bindings, and trace routes.",
    "produce": "Send each input line as a record, and wait until all are acknowledged.",
    "publish": "Publish each input line to an exchange, which routes it to topics.",
    "request": "Send a request, and print the first reply to it.",
    "consume": "Print the records of a topic. With --follow, keep printing new ones.",
    "group": "Manage consumer groups and their offsets.",
    "queue": "Use topics as queues: receive messages, and manage queue groups and dead letters.",
    "transaction": "List, describe and abort transactions.",
    "apply": "Run exactly the plan that --dry-run printed. Nothing is changed if the plan is out of date.",
    "quota": "Manage client quotas.",
    "acl": "Manage access control lists (ACLs).",
    "user": "Manage users, passwords and access keys.",
    "whoami": "Show the user that this command is authenticated as.",
    "cluster": "Show the cluster's status, and manage nodes, replicas and leaders.",
    "explain": "Diagnose the cluster, a partition, a group, a node or a record.",
    "config": "Validate a configuration file.",
    "certs": "Create, renew and list TLS certificates.",
    "backup": "Back up a running cluster: topics, records, consumer offsets, queues, exchanges and quotas.",
    "restore": "Create the data directories of a new cluster from a backup. No node needs to be running.",
    "verify": "Check a stopped node's data directory, or a backup, for lost or damaged data.",
    "rabbitmq": "Migrate from RabbitMQ: import definitions and move messages.",
    "completion": "Print a shell completion script.",
    "demo": "Show that no acknowledged record is lost when a node is killed.",
    "sim": "Simulate clusters under faults, and check that no acknowledged data is lost.",
    "chaos": "Run chaos experiments on real processes, and check the results.",
    "bench": "Run benchmarks, and compare the results with raw gRPC and disk performance on the same machine.",
}
"""The summary of each command, equal to the first paragraph of its own help. The overview uses these copies, because
importing all commands takes seconds."""

_MODULES = {
    "up": "nodes", "down": "nodes", "request": "publish", "demo": "demo.command", "bench": "bench.command",
    "rabbitmq": "rabbitmq.command",
}  # fmt: skip
"""The modules of ``raftmq.cli.commands`` that are not named after their verb."""

COMPLETING = "_RAFTMQ_COMPLETE"
"""Set by shells that ask how a line may go on."""


def module_of(verb: str) -> str:
    """The module has a group of commands as ``app``, or a function named as the verb."""
    return f"raftmq.cli.commands.{_MODULES.get(verb, verb)}"


def build(verbs: Iterable[str] = tuple(VERBS)) -> typer.Typer:
    """Make the command line with these verbs."""
    from raftmq.cli import root

    app = root.app()
    for verb in verbs:
        module = import_module(module_of(verb))
        if hasattr(module, "app"):
            app.add_typer(module.app, name=verb)
        else:
            app.command(verb)(getattr(module, verb))
    return app


def _asked_for(first: str) -> typer.Typer:
    """The command line for a first argument, with as few verbs as it takes."""
    if first in VERBS:
        return build([first])
    if COMPLETING in os.environ:
        return build()
    overview = build(())
    for verb, summary in VERBS.items():
        overview.command(verb, help=summary)(lambda: None)  # which never runs
    return overview


def _serve_if_plainly_asked() -> None:
    """Does not return where the command line is that of a node, as units and supervisors write it."""
    if sys.argv[1:2] == ["serve"] and COMPLETING not in os.environ:
        from raftmq.cli import serving

        if wanted := serving.parse_simple_arguments(sys.argv[2:]):
            gc.disable()
            serving.load_node()
            gc.freeze()
            gc.enable()
            sys.exit(serving.run(*wanted))


def _open_what_is_closed() -> None:
    """Open /dev/null in place of each standard stream that is closed (``2>&-``). The next file that is opened would get
    its number, and the event loop would end the process for that."""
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
    """Entry point of the ``raftmq`` script and of ``python -m raftmq``. Does not return."""
    try:
        _open_what_is_closed()
        # Imports make no garbage, and the collector would look at all that they have made, again and again.
        gc.set_threshold(100_000, 20, 20)
        _serve_if_plainly_asked()
        command = _asked_for(sys.argv[1] if len(sys.argv) > 1 else "")
        gc.freeze()
        command(prog_name="raftmq")
    except SystemExit as end:
        if end.code == 2 and COMPLETING not in os.environ:  # exits.ExitCode.USAGE
            from raftmq.cli.suggestions import suggestion_for

            if hint := suggestion_for(sys.argv[1:]):
                print(hint, file=sys.stderr)
        raise
    except KeyboardInterrupt:
        sys.exit(130)  # exits.ExitCode.INTERRUPTED, which may not be imported yet
    except Exception as error:  # noqa: BLE001  errors before a command's work, such as in its options
        from raftmq.cli import runtime

        sys.exit(runtime.explain_error(error))
    sys.exit(0)
