"""``raftmq config`` validates and prints the configuration."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer
from rich.markup import escape

from raftmq.cli import output
from raftmq.cli.command_runner import DEFAULT_CONFIG, JsonOption, exit_on_error
from raftmq.cli.exit_codes import ExitCode
from raftmq.config import CONFIG_VARIABLE, dump, load
from raftmq.config.validation import Finding, Severity, check

app = typer.Typer(help="Validate or print the configuration.", no_args_is_help=True)
_COLOURS = {Severity.ERROR: "bold red", Severity.WARNING: "yellow"}
FileArgument = Annotated[
    Path, typer.Argument(metavar="FILE", envvar=CONFIG_VARIABLE, help="The cluster's configuration file.")
]


@app.command()
@exit_on_error()
def show(file: FileArgument = DEFAULT_CONFIG) -> None:
    """Print the effective configuration, with defaults and RAFTMQ_CFG_* variables applied."""
    print(dump(load(file)), end="")


@app.command("check")
@exit_on_error()
def check_file(file: FileArgument = DEFAULT_CONFIG, as_json: JsonOption = False) -> None:
    """Validate a cluster.yml as a node would, and print errors and warnings with their line numbers.

    No node is contacted. The exit code is 0 if nodes can use the file, even with warnings, and 2 if they cannot.
    """
    config, findings = check(file)
    if as_json:
        output.show_json(
            {"file": str(file), "usable": config is not None, "findings": [_finding_to_json(f) for f in findings]}
        )
    else:
        for finding in findings:
            output.show(_format_finding(file, finding))
        warnings = f", with {output.format_count(len(findings), 'warning')}" if findings else ""
        if config is not None:
            output.show(f"{escape(str(file))} can be used: {output.format_count(len(config.nodes), 'node')}{warnings}")
        else:
            output.show(f"{escape(str(file))} cannot be used: {output.format_count(len(findings), 'error')}")
    if config is None:
        raise typer.Exit(ExitCode.USAGE)


def _format_finding(file: Path, finding: Finding) -> str:
    """Format a configuration error or warning like a compiler message, so that editors can jump to its line."""
    location = str(file) if finding.line is None else f"{file}:{finding.line}"
    text = f"{finding.key}: {finding.text}" if finding.key else finding.text
    return f"{escape(location)}: [{_COLOURS[finding.severity]}]{finding.severity.value}:[/] {escape(text)}"


def _finding_to_json(finding: Finding) -> dict[str, object]:
    return {
        "severity": finding.severity.value,
        "line": finding.line,
        "key": finding.key or None,
        "text": finding.text,
    }
