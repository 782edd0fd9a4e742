"""Formats the results as a Markdown table."""

from __future__ import annotations

from tests.mutants.gate import Found
from tests.mutants.table import Mutant


def table(rows: list[tuple[Mutant, Found]]) -> str:
    """Return a table with one row per mutant, followed by totals. Mutants that did not run are marked as such."""
    lines = ["| Area | Mutant | What is wrong | Simulation: seeds, check | Test |", "|---|---|---|---|---|"]
    for mutant, found in rows:
        lines.append(
            f"| {mutant.area} | `{mutant.name}` | {mutant.what} | {_simulated(found)} | {_tested(mutant, found)} |"
        )
    run = [found for _, found in rows if found.tried or found.tested]
    caught = sum(found.is_caught for found in run)
    sources = sorted({found.key.split()[0] for found in run})
    summary = f"{len(rows)} mutants, {len(run)} of them run, {caught} caught; on source {', '.join(sources) or 'none'}."
    return "\n".join([*lines, "", summary])


def _simulated(found: Found) -> str:
    if found.check:
        return f"{found.tried}: {found.check}"
    return f"not in {found.tried}" if found.tried else "not run"


def _tested(mutant: Mutant, found: Found) -> str:
    if not mutant.test:
        return ""
    name = mutant.test.rpartition("::")[2]
    return f"`{name}`" if found.tested == "caught" else f"`{name}`: {found.tested or 'not run'}"
