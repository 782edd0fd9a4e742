"""``python -m tests.mutants``: check that every mutant is caught, and store the results."""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path

from raftmq.testing.sim.seed_runner import source_hash
from tests.mutants.gate import ROOT, Found, Results, run_gate
from tests.mutants.report import table
from tests.mutants.table import Mutant, all_mutants

TABLE = ROOT / "data" / "mutants.md"


def main() -> int:
    arguments = _arguments()
    known = all_mutants()
    chosen = [known[name] for name in arguments.only or known]
    results = Results(arguments.results)
    missed: list[str] = []
    for mutant, found in run_gate(chosen, results, arguments.jobs, arguments.seeds):
        print(_line(mutant, found), flush=True)
        if not found.is_caught:
            missed.append(mutant.name)
    if arguments.table:
        rows = [(mutant, results.of(mutant, source_hash())) for mutant in known.values()]
        TABLE.parent.mkdir(exist_ok=True)
        TABLE.write_text(f"{table(rows)}\n", encoding="utf-8")
    print(f"{len(chosen) - len(missed)} of {len(chosen)} mutants caught")
    if missed:
        print(f"NOT CAUGHT: {', '.join(missed)}")
    return 1 if missed else 0


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.mutants",
        description="Check that the simulator or a test catches every mutant (known bug).",
    )
    parser.add_argument("--only", nargs="*", metavar="NAME", help="run only these mutants (default: all)")
    parser.add_argument(
        "--jobs", type=int, default=os.cpu_count() or 1, help="number of processes (default: one per core)"
    )
    parser.add_argument(
        "--seeds", type=int, metavar="N", help="maximum number of seeds per mutant (default: each mutant's own limit)"
    )
    parser.add_argument(
        "--results", type=Path, default=ROOT / "data" / "mutants.json", help="file that caches the results"
    )
    parser.add_argument("--table", action="store_true", help="write a table of all results to data/mutants.md")
    return parser.parse_args()


def _line(mutant: Mutant, found: Found) -> str:
    simulated = f"seed {found.tried - 1}: {found.check}" if found.check else f"not in {found.tried} seeds"
    tested = f"; {mutant.test.rpartition('::')[2]} {found.tested}" if mutant.test else ""
    return f"{'caught' if found.is_caught else 'MISSED'}  {mutant.name}: {simulated}{tested}"


if __name__ == "__main__":
    sys.exit(main())
