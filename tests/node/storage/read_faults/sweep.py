"""Runs one scenario again and again, each time with a fault at another call, and prints what was harmed.

It needs ``inject.c`` preloaded: ``python -m tests.node.storage.read_faults.sweep SCENARIO FAULT STRIDE DIRECTORY``.
"""

from __future__ import annotations

import ctypes
import gc
import json
import logging
import shutil
import sys
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path

import structlog

from tests.node.storage.read_faults.scenarios import EXPECTED_ERRORS, SCENARIOS

FAULTS = {"error": 1, "outage": 2, "short": 3, "missing": 4}
LIBRARY = ctypes.CDLL(None)


def variable(name, kind=ctypes.c_int):
    return kind.in_dll(LIBRARY, name)


@contextmanager
def injected(fault, call, directory):
    variable("watched", ctypes.c_char * 4096).value = bytes(directory)
    variable("hit", ctypes.c_char * 4200).value = b""
    variable("calls").value = 0
    variable("fault_at").value = call
    variable("fault_kind").value = FAULTS[fault]
    try:
        yield
    finally:
        variable("fault_kind").value = 0


def sweep(name, fault, stride, directory):
    scenario = SCENARIOS[name](directory / "original")
    trial = directory / "trial"
    harmed = {}
    gc.freeze()
    for trials, call in enumerate(count(0, stride)):
        shutil.rmtree(trial, ignore_errors=True)
        shutil.copytree(directory / "original", trial)
        with suppress(*EXPECTED_ERRORS):
            scenario.run(trial, injected(fault, call, trial))
        gc.collect()  # The traceback of a failure holds RocksDB's lock. A node would have exited.
        if not (hit := variable("hit", ctypes.c_char * 4200).value.decode()):
            return {"trials": trials, "harmed": harmed}
        try:
            scenario.check(trial, Path(hit).name if fault == "missing" else "")
        except (AssertionError, *EXPECTED_ERRORS) as error:
            harmed[f"call {call}, {hit}"] = repr(error)[:300]
    raise AssertionError("the calls are counted without end")


if __name__ == "__main__":
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    print(json.dumps(sweep(sys.argv[1], sys.argv[2], int(sys.argv[3]), Path(sys.argv[4])), indent=1))
