"""The ``raftmq`` command.

The module of a verb is imported only when that verb is run: a node that restarts must not spend time on importing the
simulator. Everything that takes time to import is imported inside ``main``, where Ctrl-C already ends the process with
the right exit code.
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
    "init": "Write a cluster.yml with a comment for every key: three nodes on this machine, unless told otherwise.",
    "up": "Start all nodes of the configuration on this machine and show how they are, until Ctrl-C stops them.",
    "down": "Stop the nodes that 'raftmq up' started, one after the other.",
    "serve": "Run one node in the foreground. SIGTERM hands its leaderships over before it ends.",
    "topic": "Topics: create, alter, list, describe, delete; who produces to them.",
    "exchange": "Exchanges: declare, delete, bind, unbind, list, trace.",
    "produce": "Send each line as a record, and end when all are acknowledged.",
    "publish": "Send each line to every topic that the exchange leads to, under one routing key.",
    "request": "Send a request, and print the first reply to it.",
    "consume": "Print records: those that are there when it starts, or with --follow also all that come.",
    "group": "Consumer groups: list, describe, commit, reset, delete.",
    "queue": "Topics as queues: receive, look at, redrive, settings.",
    "transaction": "Transactions: list, describe, abort.",
    "apply": "Carry out just what a command with --dry-run has said, or nothing if things have changed since.",
    "quota": "Quotas of clients: set, list, delete.",
    "acl": "What users may do: allow, deny, revoke, grant, list, check.",
    "user": "Users, with passwords or access keys: add, delete, list.",
    "whoami": "Show as whom the cluster knows this command.",
    "cluster": "The cluster: its state, who leads, and who holds what.",
    "explain": "Why something is as it is: the cluster, a partition, a group, a node, a record.",
    "config": "The configuration file: check it for mistakes.",
    "certs": "Certificates for TLS: make, renew and look at them.",
    "backup": "Back up a running cluster: topics, records, offsets of consumers, queues, exchanges, quotas.",
    "restore": "Make the data directories of a new cluster out of a backup. No node needs to run, and none is asked.",
    "verify": "Check the data directory of a node that does not run, or a backup: reads everything, changes nothing.",
    "rabbitmq": "From RabbitMQ: import its definitions, move the messages of a queue.",
    "completion": "Print what makes a shell complete commands and options.",
    "demo": "Show that no acknowledged record is lost: produce real data, kill a node half way, read everything back, "
    "check.",
    "sim": "Simulate clusters under faults, and check that nothing acknowledged is lost. Exit code 1 if a seed fails.",
    "chaos": "Experiments on real processes that end in a verdict.",
    "bench": "How fast it is, beside how fast bare gRPC and the bare disk are on the same machine in the same run.",
}
"""Each with the beginning of its own help, for whoever asks for all of them: to import them takes seconds."""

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

        if wanted := serving.plainly(sys.argv[2:]):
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
            from raftmq.cli.elsewhere import said_here

            if hint := said_here(sys.argv[1:]):
                print(hint, file=sys.stderr)
        raise
    except KeyboardInterrupt:
        sys.exit(130)  # exits.ExitCode.INTERRUPTED, which may not be imported yet
    except Exception as error:  # noqa: BLE001  errors before a command's work, such as in its options
        from raftmq.cli import runtime

        sys.exit(runtime.explain_error(error))
    sys.exit(0)
