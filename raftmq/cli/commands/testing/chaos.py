"""``raftmq chaos`` creates, lists, runs and checks chaos experiments."""

from __future__ import annotations

import asyncio
import json
import os
import random
import re
import shutil
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import datetime
from enum import IntEnum
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, NoReturn

import typer
from rich.console import Group
from rich.table import Column, Table
from rich.text import Text

from raftmq.cli import output
from raftmq.cli.command_runner import JsonOption, exit_on_error, run
from raftmq.cli.duration_options import duration_option
from raftmq.cli.exit_codes import CommandError, ExitCode
from raftmq.cli.local_cluster import LocalCluster
from raftmq.config import load as load_config
from raftmq.testing import seaweedfs
from raftmq.testing.chaos import (
    bucket_restore,
    catalog,
    engine,
    experiment,
    hanging_store,
    mirror_failover,
    packet_filter,
    proxies,
    storage_features,
    template,
    verdict,
)
from raftmq.testing.chaos.engine import Settings
from raftmq.testing.chaos.experiment import Experiment, ExperimentError
from raftmq.testing.chaos.live_view import ProgressView
from raftmq.testing.chaos.report import junit, page, summary
from raftmq.testing.chaos.verdict import REPORT_FILE, VERDICT_FILE, RunOutcome, Verdict

RUNS = Path("data/chaos")


class ChaosExitCode(IntEnum):
    """The exit codes that are specific to chaos runs."""

    PASS = 0
    FAIL = 1
    INVALID = 5
    UNAVAILABLE = 6


EXITS_HELP = """\b
Exit codes:
  0  PASS: every property was checked and holds, and every fault took effect
  1  FAIL: a property does not hold
  2  invalid usage, or the experiment file is invalid
  5  INVALID: the run is inconclusive (a fault had no effect, or the load or the schedule was missed)
  6  UNAVAILABLE: this machine cannot inject the experiment's faults
"""
_EXIT = {level: ChaosExitCode[level.name] for level in RunOutcome}

DirectoryOption = Annotated[
    Path | None,
    typer.Option("--directory", metavar="DIR", help="The directory for the run's files. It must not exist yet."),
]
JunitOption = Annotated[
    Path | None,
    typer.Option(
        "--junit", metavar="FILE", help="Also write the experiment's pass or fail result to this file as JUnit XML."
    ),
]

app = typer.Typer(
    help="Run chaos experiments on real processes, and check the results.", epilog=EXITS_HELP, no_args_is_help=True
)


@contextmanager
def _translate_experiment_errors() -> Iterator[None]:
    """Report an invalid experiment as a usage error."""
    try:
        yield
    except ExperimentError as error:
        raise CommandError(str(error), code=ExitCode.USAGE) from error


@app.command("new")
@exit_on_error()
def new_experiment(
    name: Annotated[
        str,
        typer.Argument(
            metavar="NAME|FILE",
            help="The name of the new experiment, which is written to NAME.yml, or the path of the file to write.",
        ),
    ],
    application: Annotated[
        bool,
        typer.Option(
            "--application", help="Write an experiment that tests your own application, not built-in workloads."
        ),
    ] = False,
) -> None:
    """Write a commented experiment file, and beside it the JSON schema for editors."""
    file = Path(name if name.endswith((".yml", ".yaml")) else f"{name}.yml")
    if not re.fullmatch(experiment.NAME_PATTERN, file.stem):
        raise CommandError(
            f"'{file.stem}' is not a valid name", hint="use lowercase letters, digits and hyphens", code=ExitCode.USAGE
        )
    if file.exists():
        raise CommandError(f"{file} already exists", hint="choose another name", code=ExitCode.USAGE)
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(template.render(file.stem, application=application), encoding="utf-8")
    file.with_name(template.SCHEMA_FILE).write_text(template.json_schema(), encoding="utf-8")
    output.show(
        Text(f"Wrote {file} and {template.SCHEMA_FILE}. Edit the experiment, then run: raftmq chaos run {file}")
    )


@app.command("schema")
@exit_on_error()
def print_schema() -> None:
    """Print the JSON schema of experiment files."""
    output.show_json(json.loads(template.json_schema()))


@app.command("list")
@exit_on_error()
@_translate_experiment_errors()
def list_experiments(as_json: JsonOption = False) -> None:
    """List the experiments by kind, with their duration and what a PASS demonstrates."""
    experiments = [experiment.load(path) for _, path in sorted(experiment.available_experiments().items())]
    if as_json:
        output.show_json([listed.model_dump(mode="json") for listed in experiments])
        return
    output.show(Text(f"Run these five first: {', '.join(catalog.FIRST)}."))
    width = max(len(listed.name) for listed in experiments)
    for kind, members in catalog.group_by_kind(experiments).items():
        table = Table(Column("EXPERIMENT", min_width=width), "SECONDS", "SHOWS", box=None, pad_edge=False)
        for listed in members:
            table.add_row(listed.name, f"{listed.duration + listed.settle:.0f}", Text(listed.shows))
        output.show(Group(Text(f"\n{kind}", style="bold"), table))


@app.command("run", epilog=EXITS_HELP)
def run_experiment(
    name: Annotated[
        str, typer.Argument(metavar="NAME|FILE", help="The name of an experiment, or the path of an experiment file.")
    ],
    seed: Annotated[
        int | None, typer.Option(help="Seed for the random fault schedule. By default, one is chosen and printed.")
    ] = None,
    duration: Annotated[
        float | None,
        duration_option("--duration", "How long to run the workload with faults.", unit="s", low=1, whole=False),
    ] = None,
    directory: DirectoryOption = None,
    config: Annotated[
        Path | None,
        typer.Option(
            "--config", metavar="FILE", help="Take the nodes, timeouts, limits and defaults from this cluster.yml."
        ),
    ] = None,
    tls: Annotated[bool, typer.Option("--tls", help="Run on a secured cluster, with TLS and ACLs.")] = False,
    previous_release: Annotated[
        Path | None,
        typer.Option(
            "--previous-release",
            metavar="FILE",
            help="The raftmq executable of an earlier release. Nodes start on it, and the experiment's 'upgrade' "
            "fault switches them to this release.",
        ),
    ] = None,
    fill: Annotated[
        str | None,
        typer.Option(
            "--fill",
            metavar="SIZE",
            help="How much data each node holds before the load begins, such as 5GB, in an experiment with 'storage'.",
        ),
    ] = None,
    rate: Annotated[
        str | None,
        typer.Option(
            "--rate",
            metavar="RATE",
            help="The rate of the experiment's first 'produce' workload: records per second, 'max' for as many as the "
            "nodes can carry, or a multiple such as '0.5x max'.",
        ),
    ] = None,
    keep_data: Annotated[
        bool, typer.Option("--keep-data", help="Keep the nodes' data directories even if the experiment passes.")
    ] = False,
    junit_file: JunitOption = None,
    as_json: JsonOption = False,
) -> None:
    """Run an experiment on a temporary cluster, and report the verdict."""

    async def command() -> None:
        plan = _load_experiment(name, config, duration, fill, rate, tls=tls)
        if problem := proxies.why_misconfigured():
            raise CommandError(problem, code=ExitCode.USAGE)
        chosen = seed if seed is not None else random.randrange(1_000_000)
        folder = _choose_folder(plan.name, directory)
        view = ProgressView(output.notices, f"{plan.name}: {plan.shows}")
        settings = Settings(
            folder,
            chosen,
            sys.executable,
            LocalCluster,
            previous_release=_resolve_previous_release(previous_release, plan),
        )
        if plan.drops_packets:
            settings = replace(settings, why_no_packets=packet_filter.prepare())
        try:
            with view.show_live():
                result, events = await engine.run(plan, settings, view)
        except asyncio.CancelledError:
            output.print_notice(
                f"interrupted; all faults are healed and all nodes are stopped; the run's files are in {folder}"
            )
            raise
        page.write(folder / REPORT_FILE, plan, result, events, seed=chosen)
        if result.level is RunOutcome.PASS and not keep_data:
            _delete_data_directories(folder, plan)
        _report_result(result, folder, junit_file, as_json=as_json)

    run(command)


@app.command("failover", epilog=EXITS_HELP)
def run_failover(directory: DirectoryOption = None) -> None:
    """Test mirror failover: mirror a cluster over an 80 ms link, kill the source, and check the promoted copy."""

    async def command() -> None:
        if missing := proxies.why_missing():
            _exit_as_unavailable(missing)
        folder = _choose_folder("failover", directory)
        try:
            history = await mirror_failover.run(folder, sys.executable, LocalCluster, output.print_notice)
        except TimeoutError:
            raise CommandError(
                "FAIL: the mirror failover experiment timed out before it finished",
                hint=f"the experiment's logs are in {folder}",
            ) from None
        is_valid = history.round_trip_ms >= mirror_failover.ROUND_TRIP_MS
        _exit_with_verdict(history.summary(), history.violations(), is_valid=is_valid)

    run(command)


@app.command("restore", epilog=EXITS_HELP)
def run_restore(directory: DirectoryOption = None) -> None:
    """Test continuous backup: delete all disks under load, and restore the cluster from the bucket alone."""

    async def command() -> None:
        weed = _find_seaweedfs()
        folder = _choose_folder("restore", directory)
        try:
            history = await bucket_restore.run(
                folder.absolute(), sys.executable, weed, LocalCluster, output.print_notice
            )
        except (TimeoutError, bucket_restore.CommandFailed) as error:
            raise CommandError(
                f"FAIL: {str(error) or 'the restore experiment timed out before it finished'}",
                hint=f"the experiment's logs are in {folder}",
            ) from None
        is_valid = bool(history.committed and history.acknowledged)
        _exit_with_verdict(history.summary(), history.violations(), is_valid=is_valid)

    run(command)


@app.command("tiering", epilog=EXITS_HELP)
def run_tiering(directory: DirectoryOption = None) -> None:
    """Test tiered storage: let the object store hang while clients produce, read old records and drain a queue."""

    async def command() -> None:
        weed = _find_seaweedfs()
        folder = _choose_folder("tiering", directory)
        try:
            history = await hanging_store.run(folder.absolute(), weed, LocalCluster, output.print_notice)
        except TimeoutError:
            raise CommandError(
                "FAIL: the tiering experiment timed out before it finished", hint=f"its logs are in {folder}"
            ) from None
        is_valid = bool(history.was_blocked and history.produced_in_hang)
        _exit_with_verdict(history.summary(), history.violations(), is_valid=is_valid)

    run(command)


def _find_seaweedfs() -> str:
    """Return SeaweedFS's program, or exit if this machine cannot run an experiment that needs a bucket."""
    if (weed := seaweedfs.find_weed()) is None:
        _exit_as_unavailable(seaweedfs.NOT_INSTALLED)
    if find_spec("obstore") is None:
        _exit_as_unavailable("the s3 extra is not installed")
    return weed


def _choose_folder(name: str, directory: Path | None) -> Path:
    """Return the folder for the files of a run. Raises CommandError if it exists."""
    folder = directory or RUNS / f"{name}-{datetime.now():%Y%m%d-%H%M%S}"
    if folder.exists():
        raise CommandError(f"{folder} already exists", hint="choose another directory", code=ExitCode.USAGE)
    return folder


def _exit_as_unavailable(reason: str) -> NoReturn:
    output.print_error(f"UNAVAILABLE: {reason}")
    raise typer.Exit(ChaosExitCode.UNAVAILABLE)


def _exit_with_verdict(description: str, violations: Sequence[str], *, is_valid: bool) -> NoReturn:
    if violations:
        result = ChaosExitCode.FAIL
    elif is_valid:
        result = ChaosExitCode.PASS
    else:
        result = ChaosExitCode.INVALID
    output.print_text("\n".join([f"{result.name}: {description}", *violations]))
    raise typer.Exit(result)


@app.command("check", epilog=EXITS_HELP)
@exit_on_error()
def check_folder(
    folder: Annotated[
        Path, typer.Argument(metavar="FOLDER", help="The output directory of an earlier 'raftmq chaos run'.")
    ],
    junit_file: JunitOption = None,
    as_json: JsonOption = False,
) -> None:
    """Check the recorded history of an earlier chaos run again, and regenerate its verdict and report."""
    try:
        plan = Experiment.model_validate_json((folder / verdict.EXPERIMENT_FILE).read_text())
        seed = json.loads((folder / verdict.RUN_FILE).read_text())["seed"]
        result, events = verdict.judge_folder(folder)
    except (OSError, ValueError, KeyError) as error:
        raise CommandError(f"{folder} does not contain a readable chaos run: {error}", code=ExitCode.USAGE) from error
    (folder / VERDICT_FILE).write_text(json.dumps(result.as_json(), indent=1) + "\n")
    page.write(folder / REPORT_FILE, plan, result, events, seed=seed)
    _report_result(result, folder, junit_file, as_json=as_json)


@_translate_experiment_errors()
def _load_experiment(
    name: str, config: Path | None, duration: float | None, fill: str | None, rate: str | None, *, tls: bool
) -> Experiment:
    """Load an experiment by name or file, and apply the user's overrides."""
    plan = experiment.load(experiment.find_experiment_file(name))
    if config is not None:
        plan = experiment.with_changes(
            plan, {"cluster": plan.cluster.from_cluster_file(load_config(config)).model_dump()}
        )
    if tls:
        plan = experiment.with_changes(plan, {"cluster": plan.cluster.model_dump() | {"tls": True}})
    if fill is not None:
        storage = plan.storage.model_dump() if plan.storage else {}
        plan = experiment.with_changes(plan, {"storage": storage | {"fill_bytes": fill}})
    if rate is not None:
        workloads = plan.model_dump(mode="json")["workloads"]
        first = next((workload for workload in workloads if workload["workload"] == "produce"), None)
        if first is None:
            raise CommandError(f"--rate needs a 'produce' workload, and {plan.name} has none", code=ExitCode.USAGE)
        first["rate"] = int(rate) if rate.isdecimal() else rate
        plan = experiment.with_changes(plan, {"workloads": workloads})
    if duration is not None:
        faults = plan.model_dump(mode="json")["faults"]
        for fault in faults:
            if fault["repeat"] is not None:  # a repeating fault continues until the end
                fault["repeat"]["end"] = duration
        plan = experiment.with_changes(plan, {"duration": duration, "faults": faults})
    return plan


def _resolve_previous_release(executable: Path | None, plan: Experiment) -> Path | None:
    """Validate ``--previous-release``, and return its absolute path."""
    if executable is None:
        return None
    if not (executable.is_file() and os.access(executable, os.X_OK)):
        raise CommandError(f"--previous-release must be an executable file, not '{executable}'", code=ExitCode.USAGE)
    if not any(fault.fault == "upgrade" for fault in plan.faults):
        raise CommandError(
            f"--previous-release must be used with an 'upgrade' fault, and {plan.name} has none", code=ExitCode.USAGE
        )
    return executable.absolute()


def _delete_data_directories(folder: Path, plan: Experiment) -> None:
    """Delete the nodes' data directories after an experiment has passed, and keep the operation history and the
    logs.
    """
    for name in (*(f"n{node}" for node in range(1, plan.cluster.nodes + 1)), *storage_features.DATA_FOLDERS):
        shutil.rmtree(folder / name, ignore_errors=True)


def _report_result(result: Verdict, folder: Path, junit_file: Path | None, *, as_json: bool) -> None:
    if junit_file is not None:
        junit.write(junit_file, result)
    output.show_result(result.as_json() | {"folder": str(folder)}, summary.render(result, folder), as_json=as_json)
    if result.level is not RunOutcome.PASS:
        raise typer.Exit(_EXIT[result.level])
