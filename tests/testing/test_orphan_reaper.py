"""The processes of a chaos run do not outlive it."""

from __future__ import annotations

import subprocess
import sys

RUN = """
import os, signal, subprocess
from raftmq.testing.orphan_reaper import reap_orphans_on_death
subprocess.Popen(["cat"], stderr=subprocess.DEVNULL)
with reap_orphans_on_death():
    subprocess.Popen(["sleep", "600"], start_new_session=True).send_signal(signal.SIGSTOP)
    os.kill(os.getpid(), signal.SIGKILL)
"""


def test_sigkill_of_a_chaos_run_ends_its_paused_child_and_spares_an_earlier_process():
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([sys.executable, "-c", RUN], **pipes) as run:
        assert run.stderr.read() == b"", "it ends when the child and the reaper have closed it"
        assert run.communicate(b"echoed")[0] == b"echoed"
