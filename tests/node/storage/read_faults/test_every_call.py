"""A read error, an outage, a short read or a file that seems to be missing destroys nothing, at whichever call."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.node.storage.read_faults.scenarios import SCENARIOS
from tests.node.storage.read_faults.sweep import FAULTS

pytestmark = [
    pytest.mark.extended,
    pytest.mark.skipif(sys.platform != "linux" or not shutil.which("cc"), reason="needs Linux and a C compiler"),
]
HERE = Path(__file__).parent


@pytest.fixture(scope="module")
def library(tmp_path_factory):
    path = tmp_path_factory.mktemp("library") / "inject.so"
    subprocess.run(["cc", "-std=gnu11", "-shared", "-fPIC", "-o", path, HERE / "inject.c", "-ldl"], check=True)
    return path


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("stride", [pytest.param(197, id="sample"), pytest.param(1, id="all", marks=pytest.mark.slow)])
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_passing_fault_at_any_call_leaves_intact_data_intact(library, tmp_path, scenario, fault, stride):
    command = [sys.executable, "-m", f"{__package__}.sweep", scenario, fault, str(stride), tmp_path]
    output = subprocess.check_output(command, env=os.environ | {"LD_PRELOAD": str(library)}, cwd=HERE.parents[3])
    result = json.loads(output)
    assert result["trials"] > 0
    assert result["harmed"] == {}
