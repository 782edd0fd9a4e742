"""Hosts made of namespaces: each has its own network, processes and system directories, and reaches only the others.

Needs root. What they write below /etc, /opt, /var and the home directory goes to a directory of the test.
"""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

_OWN = ("/etc", "/opt", "/var", str(Path.home()))
_HOLDER = ("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "sleep", "infinity")


def _run(*command: str, timeout: float = 60) -> str:
    done = subprocess.run(command, capture_output=True, text=True, timeout=timeout, check=False)
    assert done.returncode == 0, f"{' '.join(command)}\n{done.stdout}{done.stderr}"
    return done.stdout


class Host:
    """Namespaces that live as long as this object's process does."""

    def __init__(self) -> None:
        self._holder = subprocess.Popen(_HOLDER)
        children = Path(f"/proc/{self._holder.pid}/task/{self._holder.pid}/children")
        deadline = time.monotonic() + 10
        while not (found := children.read_text().split()) and time.monotonic() < deadline:
            time.sleep(0.01)
        self.pid = found[0]
        self.enter: tuple[str, ...] = ("nsenter", f"--target={self.pid}", "--net", "--mount", "--pid")

    def run(self, command: str, timeout: float = 60) -> str:
        """Run a shell command as root, and return its output. Fails if the command does."""
        return _run(*self.enter, "sh", "-c", command, timeout=timeout)

    def network(self, command: str) -> None:
        """Run ``ip`` in this host's network, where the processes of the test have their own numbers."""
        _run("nsenter", f"--target={self.pid}", "--net", "ip", *command.split())

    def mount(self, folder: Path) -> None:
        for lower in _OWN:
            upper, work = (folder / kind / lower.strip("/") for kind in ("upper", "work"))
            upper.mkdir(parents=True)
            work.mkdir(parents=True)
            os.chmod(upper, 0o755)
            options = f"lowerdir={lower},upperdir={upper},workdir={work}"
            self.run(f"mount -t overlay overlay -o {options} {lower}")

    def end(self) -> None:
        self._holder.kill()
        self._holder.wait()


def why_missing() -> str:
    """Return the reason why this machine cannot create such hosts, or an empty string if it can."""
    if os.geteuid() != 0:
        return "network namespaces need root"
    done = subprocess.run([*_HOLDER[:-2], "ip", "link", "set", "lo", "up"], capture_output=True, text=True, check=False)
    return done.stderr.strip() if done.returncode else ""


@contextmanager
def hosts(addresses: Sequence[str], folder: Path) -> Iterator[list[Host]]:
    """A host for each address, all on one network of their own."""
    switch = Host()
    made = []
    try:
        switch.network("link add wire type bridge")
        switch.network("link set wire up")
        for number, address in enumerate(addresses, start=1):
            host = Host()
            made.append(host)
            switch.network(f"link add port{number} type veth peer name eth0 netns {host.pid}")
            switch.network(f"link set port{number} master wire up")
            host.network("link set lo up")
            host.network("link set eth0 up")
            host.network(f"address add {address}/8 dev eth0")
            host.mount(folder / str(number))
        yield made
    finally:
        for host in (*made, switch):
            host.end()
