"""Moves a run into a network namespace of its own, in which it may filter packets.

The namespace has only a loopback interface, and no name. The kernel therefore removes it, with all its rules, when the
run's last process ends. `run_tool` refuses to work anywhere else, so the machine's own network is never changed.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import psutil

NEEDS = "this fault needs Linux with nftables and iproute2, and either root or unprivileged user namespaces"
NOT_ENTERED = "this fault needs a private network namespace, which only 'raftmq chaos run' creates"
MTU_BYTES = 1500

_created: set[Path] = set()


def enter_namespace() -> None:
    """Move this process, and all that it starts, into a new namespace for good. Raises OSError if it may not."""
    if psutil.Process().num_threads() > 1:
        raise OSError("this process has other threads, which would stay in the machine's network")
    _unshare()
    _created.add(_identify_namespace())
    # Without segmentation offload, the rules see packets of the size that a wire would carry.
    run_tool("ip", "link", "set", "lo", "up", "mtu", str(MTU_BYTES), "gso_max_segs", "1")


def run_tool(name: str, *arguments: str, script: str = "") -> str:
    """Run ``ip`` or ``nft`` and return its output. Raises OSError if it fails, or outside a private namespace."""
    if _identify_namespace() not in _created:
        raise OSError(NOT_ENTERED)
    program = shutil.which(name) or shutil.which(name, path="/usr/sbin:/sbin")
    if program is None:
        raise OSError(f"{name} was not found")
    done = subprocess.run([program, *arguments], input=script, text=True, capture_output=True, check=False)  # noqa: S603
    if done.returncode:
        raise OSError(f"{name} failed: {' '.join(done.stderr.splitlines()[:1])}")
    return done.stdout


def _unshare() -> None:
    """Create the namespace. An ordinary user must also become root of a new user namespace to configure it."""
    user = os.geteuid()
    group = os.getegid()
    try:
        os.unshare(os.CLONE_NEWNET | (os.CLONE_NEWUSER if user else 0))
    except OSError as error:
        raise OSError(f"a network namespace cannot be created: {error.strerror}") from None
    if user:
        Path("/proc/self/setgroups").write_text("deny")
        Path("/proc/self/uid_map").write_text(f"0 {user} 1")
        Path("/proc/self/gid_map").write_text(f"0 {group} 1")


def _identify_namespace() -> Path:
    return Path("/proc/thread-self/ns/net").readlink()
