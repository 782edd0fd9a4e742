"""``raftmq sim`` runs deterministic simulations of a cluster. Each random seed determines one run and its faults."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import Annotated

import typer
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

from raftmq.cli import output
from raftmq.cli.command_runner import JsonOption, exit_on_error
from raftmq.cli.exit_codes import ExitCode
from raftmq.testing.sim.seed_runner import Results, Summary, faults_of, run_batch, shrink, source_hash
from raftmq.testing.sim.simulation import STORY_EVENTS, Result, run_seed


@exit_on_error()
def sim(
    seeds: Annotated[
        int,
        typer.Option(
            "--seeds", min=1, metavar="N", help="Number of seeds to run. Each seed is one repeatable simulation."
        ),
    ] = 100,
    start: Annotated[
        int | None,
        typer.Option(
            metavar="S",
            help="The first seed to run. By default, the lowest seeds that are not yet in the results file are run.",
        ),
    ] = None,
    resume: Annotated[
        bool,
        typer.Option(
            "--resume",
            help="Continue an interrupted series of simulations. Give the same --seeds, and the first seed of the "
            "series as --start (default 0). Seeds that are already in the results file are skipped, and the summary "
            "covers the whole file.",
        ),
    ] = False,
    seed: Annotated[int | None, typer.Option("--seed", metavar="X", help="Run only this seed.")] = None,
    trace: Annotated[bool, typer.Option("--trace", help="Print every event of the run. Use with --seed.")] = False,
    shrunk: Annotated[
        bool,
        typer.Option(
            "--shrink",
            help="Reduce a failing simulation to a minimal case by removing injected faults while it still fails. Use "
            "with --seed.",
        ),
    ] = False,
    jobs: Annotated[
        int | None, typer.Option(min=1, metavar="J", help="Number of parallel processes. Default: one per core.")
    ] = None,
    results: Annotated[
        Path,
        typer.Option(
            metavar="FILE",
            help="The file that records the result of each seed. It is reset when raftmq's source code changes.",
        ),
    ] = Path("data/sim.json"),
    as_json: JsonOption = False,
) -> None:
    """Simulate clusters under faults, and check that no acknowledged data is lost.

    Exits with code 1 if a seed fails. Ctrl-C waits for the running seeds and prints a summary. Finished seeds are
    recorded in the results file, and --resume continues from there.
    """
    if seed is not None:
        _run_one_seed(seed, trace=trace, shrunk=shrunk, as_json=as_json)
        return
    source = source_hash()
    file = Results(results, source)
    chosen = _choose_seeds(file.read(), seeds, start, resume=resume)
    summary = Summary(source)
    try:
        is_whole = _run_seeds(chosen, jobs or os.cpu_count() or 1, summary, file)
    finally:
        recorded = file.write()
    shown = recorded if resume else summary
    if as_json:
        output.show_json({"clean": len(recorded.clean), **shown.as_json()})
    else:
        _show_summary(shown, recorded)
    if not is_whole:
        output.print_notice(
            f"interrupted: {summary.seeds:,} of {len(chosen):,} seeds were run; use --resume to continue"
        )
    if shown.failures:
        raise typer.Exit(ExitCode.FAILED)
    if not is_whole:
        raise typer.Exit(ExitCode.INTERRUPTED)


def _choose_seeds(summary: Summary, number: int, start: int | None, *, resume: bool) -> Sequence[int]:
    first = start or 0
    if resume:
        return [seed for seed in range(first, first + number) if not summary.has(seed)]
    return summary.next_seeds(number) if start is None else range(first, first + number)


def _run_seeds(seeds: Sequence[int], jobs: int, summary: Summary, file: Results) -> bool:
    """Run one simulation per random seed. Return False if the user interrupted the batch before its end."""
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    with Progress(*columns, console=output.notices, transient=True) as progress, _watch_stop_signals() as interrupted:
        task = progress.add_task("seeds", total=len(seeds))
        for result, seconds in run_batch(seeds, jobs):
            summary.add(result, seconds)
            file.add(result, seconds)
            progress.advance(task)
            if not result.passed:
                output.print_notice(f"seed {result.seed}: {result.error}")
            if interrupted():
                break
    return summary.seeds == len(seeds)


@contextmanager
def _watch_stop_signals() -> Iterator[Callable[[], bool]]:
    """Yield a function that returns whether SIGINT or SIGTERM has arrived. A second signal exits immediately."""
    signals = signal.SIGINT, signal.SIGTERM
    received = []

    def note(number: int, frame: FrameType | None) -> None:
        received.append(number)
        for signal_number in signals:
            signal.signal(signal_number, before[signal_number])

    before = {signal_number: signal.signal(signal_number, note) for signal_number in signals}
    try:
        yield lambda: bool(received)
    finally:
        for signal_number in signals:
            signal.signal(signal_number, before[signal_number])


def _show_summary(summary: Summary, recorded: Summary) -> None:
    output.show(output.table("Faults fired", ("fault", "#times"), sorted(summary.faults.items())))
    output.show(output.table("States reached", ("state", "#times"), sorted(summary.states.items())))
    if summary.coverage_gaps:
        output.show(f"never reached: {', '.join(summary.coverage_gaps)}")
    for seed, error in sorted(summary.failures.items()):
        output.show(f"FAILED seed {seed}: {error}\n    raftmq sim --seed {seed}")
    output.show(
        f"{summary.seeds:,} seeds, {len(summary.failures)} failed; {summary.events:,} events, "
        f"{summary.virtual_ms / 3_600_000:,.1f} hours of virtual time, {summary.speed:,.0f} events/s on a core"
    )
    output.show(
        f"{len(recorded.clean):,} seeds have passed so far for source hash {recorded.source}"
        + (f", {len(recorded.failures):,} failed" if recorded.failures else "")
    )


def _run_one_seed(seed: int, *, trace: bool, shrunk: bool, as_json: bool) -> None:
    if shrunk:
        plan, result = shrink(seed, lambda faults, runs: output.print_notice(f"{faults} faults left after {runs} runs"))
        for fault in faults_of(plan):
            print(fault)
    else:
        result = run_seed(seed, keep_trace=trace)
    if as_json:
        summary = Summary(source_hash())
        summary.add(result, 0.0)
        output.show_json({"trace": result.digest, **summary.as_json()})
    else:
        _show_result(result, everything=trace)
    if not result.passed:
        raise typer.Exit(ExitCode.FAILED)


def _show_result(result: Result, *, everything: bool) -> None:
    events = len(result.trace) if everything else STORY_EVENTS
    if not result.passed:
        print(result.describe_failure(events))
        return
    for line in result.trace[-events:]:
        print(line)
    print(f"seed {result.seed} passed: {result.events:,} events, trace {result.digest}")
