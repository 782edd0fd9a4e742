"""``raftmq conformance`` runs the conformance suite on the program of a client library."""

from __future__ import annotations

import random
import shutil
import sys
from datetime import datetime
from pathlib import Path
from typing import Annotated

import typer

from raftmq.cli import output
from raftmq.cli.command_runner import JsonOption, run
from raftmq.cli.commands.testing.chaos import RUNS, ChaosExitCode
from raftmq.cli.exit_codes import CommandError, ExitCode
from raftmq.cli.local_cluster import LocalCluster
from raftmq.testing.chaos.engine import Settings
from raftmq.testing.chaos.live_view import ProgressView
from raftmq.testing.chaos.verdict import RunOutcome, Verdict
from raftmq.testing.conformance import suite

_WORST_FIRST = (RunOutcome.FAIL, RunOutcome.INVALID, RunOutcome.UNAVAILABLE, RunOutcome.PASS)


def conformance(
    program: Annotated[
        list[str],
        typer.Argument(
            metavar="-- COMMAND...",
            help="The command that starts the library's conformance program. It gets one more argument: produce, work "
            "or consume.",
        ),
    ],
    names: Annotated[
        list[str] | None,
        typer.Option(
            "--experiment",
            metavar="NAME",
            help=f"Run only this experiment. It can be repeated. The experiments are {', '.join(suite.EXPERIMENTS)}.",
        ),
    ] = None,
    directory: Annotated[
        Path | None,
        typer.Option("--directory", metavar="DIR", help="The directory for the run's files. It must not exist yet."),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Test a client library in any language under faults, and report a verdict.

    Each experiment runs the program on a temporary, secured cluster. The exit code is that of 'raftmq chaos run' for
    the worst verdict.
    """

    async def command() -> None:
        folder = directory or RUNS / f"conformance-{datetime.now():%Y%m%d-%H%M%S}"
        _check_arguments(program, names or [], folder)
        verdicts = [
            await _run_experiment(name, program, folder / name) for name in dict.fromkeys(names or suite.EXPERIMENTS)
        ]
        level = min((verdict.level for verdict in verdicts), key=_WORST_FIRST.index)
        if as_json:
            results = [verdict.as_json() for verdict in verdicts]
            output.show_json({"level": level.value, "folder": str(folder), "experiments": results})
        else:
            for verdict in verdicts:
                output.print_text("\n  ".join([f"{verdict.level.value} {verdict.experiment}", *verdict.reasons]))
            output.print_text(f"{level.value}: the reports and logs are in {folder}")
        raise typer.Exit(ChaosExitCode[level.name])

    run(command)


def _check_arguments(program: list[str], names: list[str], folder: Path) -> None:
    if unknown := [name for name in names if name not in suite.EXPERIMENTS]:
        hint = f"choose from {', '.join(suite.EXPERIMENTS)}"
        raise CommandError(f"the suite has no experiment '{unknown[0]}'", hint=hint, code=ExitCode.USAGE)
    if shutil.which(program[0]) is None:
        raise CommandError(f"'{program[0]}' is not an executable program", code=ExitCode.USAGE)
    if folder.exists():
        raise CommandError(f"{folder} already exists", hint="choose another directory", code=ExitCode.USAGE)


async def _run_experiment(name: str, program: list[str], folder: Path) -> Verdict:
    experiment = suite.load(name, program, Path.cwd())
    view = ProgressView(output.notices, f"{name}: {experiment.shows}")
    with view.show_live():
        verdict = await suite.run(
            experiment, Settings(folder, random.randrange(10**6), sys.executable, LocalCluster), view
        )
    for node in range(1, experiment.cluster.nodes + 1) if verdict.level is RunOutcome.PASS else ():
        shutil.rmtree(folder / f"n{node}", ignore_errors=True)
    return verdict
