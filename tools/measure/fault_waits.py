"""Prints the longest waits of clients for each fault of a chaos run: ``python -m tools.measure.fault_waits RUN...``.

RUN is the directory of a finished experiment whose faults do not overlap.
"""

from __future__ import annotations

import sys
from pathlib import Path

from raftmq.testing.history import jsonl_recorder
from raftmq.testing.history.history import NEVER
from raftmq.testing.history.waits import find_client_waits, find_longest_per_client

CLIENTS_SHOWN = 3


def main(run: Path) -> None:
    history = jsonl_recorder.load(run / "history.jsonl")
    waits = list(find_client_waits(history))
    faults = sorted(history.windows, key=lambda fault: fault.injected)
    for fault, next_injected in zip(faults, [*(fault.injected for fault in faults[1:]), NEVER], strict=True):
        print(fault.name)
        for when, period in (("during", (fault.injected, fault.healed)), ("after", (fault.healed, next_injected))):
            longest = find_longest_per_client(waits, [period])[:CLIENTS_SHOWN]
            print(f"  {when}:", ", ".join(f"{wait.seconds:.1f} s ({wait.client})" for wait in longest) or "no wait")


if __name__ == "__main__":
    for directory in sys.argv[1:] or sys.exit(__doc__):
        main(Path(directory))
