"""A minimal experiment and its run directory, for tests of chaos verdicts."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from raftmq.testing.chaos.experiment import parse
from raftmq.testing.chaos.verdict import (
    EXPERIMENT_FILE,
    FAULTS_FILE,
    HISTORY_FILE,
    RUN_FILE,
)
from tests.testing.history.events import Events, history

TEXT = "name: x\nshows: y\nminimum: {acknowledged: 4, polled: 5, in_faults: 1}\nfaults: [{fault: kill, at: 1}]\n"
FIRED = {"fault": 0, "name": "kill node 1", "injected_s": 0.1, "healed_s": 0.2, "fired": True, "violation": "",
         "evidence": {}}  # fmt: skip


def write_run_directory(folder: Path, *parts: Events, **fault: Any) -> Path:
    """Write the files that a run leaves in its directory."""
    (folder / EXPERIMENT_FILE).write_text(parse(TEXT, source="x").model_dump_json())
    (folder / RUN_FILE).write_text('{"seed": 5}')
    (folder / FAULTS_FILE).write_text(json.dumps(FIRED | fault) + "\n")
    (folder / HISTORY_FILE).write_text("".join(json.dumps(e) + "\n" for e in history(*parts)))
    return folder
