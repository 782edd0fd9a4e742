"""Runs seeds of the simulated year, one after the other, and exits with status 1 if any of them leaks."""

from __future__ import annotations

import argparse
import sys

from tests.year.lifetime import ROUNDS, run_seed


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.year", description=__doc__)
    parser.add_argument("--seeds", type=int, default=1, help="number of seeds to run (default: 1)")
    parser.add_argument("--first", type=int, default=0, help="the first seed (default: 0)")
    parser.add_argument("--rounds", type=int, default=ROUNDS, help=f"rounds of visits per year (default: {ROUNDS})")
    arguments = parser.parse_args()
    has_leaked = False
    for seed in range(arguments.first, arguments.first + arguments.seeds):
        outcome = run_seed(seed, arguments.rounds)
        faults = f"{outcome.restarts} restarts, {outcome.leader_changes} leader changes"
        print(f"seed {seed}: {outcome.visits} visits, {faults}, {len(outcome.leaks)} leaks", *outcome.leaks, sep="\n  ")
        sys.stdout.flush()
        has_leaked |= bool(outcome.leaks)
    return int(has_leaked)


if __name__ == "__main__":
    sys.exit(main())
