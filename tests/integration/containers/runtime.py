"""Runs the commands of containers without a container engine, on hosts that are made of namespaces.

A container gets its own network, host name and mounts, only the variables that its definition lists, and the user and
working directory of the Dockerfile. The image's files are replaced by the raftmq that runs the tests.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from tests.integration.hosts import Host

ROOT = Path(__file__).parents[3]
DEPLOY = ROOT / "deploy"
NODE_ADDRESSES = ("10.0.0.11", "10.0.0.12", "10.0.0.13")
TIMEOUT_S = 120


def instruction(name: str) -> str:
    """Return the arguments of the last Dockerfile instruction with this name."""
    found: str = re.findall(rf"^{name} (.*)$", (DEPLOY / "Dockerfile").read_text(), re.MULTILINE)[-1]
    return found


USER_ID = int(instruction("USER").partition(":")[0])


class Container:
    def __init__(self, host: Host, host_name: str, environment: Mapping[str, str], log: Path) -> None:
        self.host = host
        self._host_name = host_name
        self._environment = {"PATH": str(Path(sys.executable).parent), **environment}
        self._log = log
        host.run(f"mkdir -p {instruction('WORKDIR')} && mount -t tmpfs tmpfs /run")

    def mount(self, source: Path, target: str, *, read_only: bool = True) -> None:
        create = f"mkdir -p {target}" if source.is_dir() else f"mkdir -p {Path(target).parent} && touch {target}"
        self.host.run(f"{create} && mount --bind {'-o ro' if read_only else ''} {source} {target}")

    def start(self, arguments: Sequence[str] | None = None) -> subprocess.Popen[bytes]:
        """Start the entry point, by default with the Dockerfile's command."""
        command = [*json.loads(instruction("ENTRYPOINT")), *(arguments or json.loads(instruction("CMD")))]
        with self._log.open("ab") as log:
            return subprocess.Popen([*self.host.enter, "sh", "-c", self._shell(command)], stdout=log, stderr=log)

    def execute(self, *command: str) -> subprocess.CompletedProcess[str]:
        """Run a command as ``docker exec`` does."""
        entered = [*self.host.enter, "sh", "-c", self._shell(command)]
        return subprocess.run(entered, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)

    def has_applied_definitions(self) -> bool:
        return "definitions applied" in self._log.read_text()

    def _shell(self, command: Sequence[str]) -> str:
        variables = [f"{name}={value}" for name, value in self._environment.items()]
        user = ["setpriv", f"--reuid={USER_ID}", f"--regid={USER_ID}", "--clear-groups", "--no-new-privs"]
        process = shlex.join([*user, "env", "-i", *variables, *command])
        inner = f"hostname {self._host_name} && cd {instruction('WORKDIR')} && exec {process}"
        return f"exec unshare --uts sh -c {shlex.quote(inner)}"


def kill(process: subprocess.Popen[bytes]) -> None:
    """Send SIGKILL to the command that ``Container.start`` started. It is the only child of `process`."""
    (child,) = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
    os.kill(int(child), signal.SIGKILL)
    process.wait()


def volume(path: Path) -> Path:
    """Create a directory that belongs to the image's user, if it does not exist."""
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    os.chown(path, USER_ID, USER_ID)
    return path


def add_names(host: Host, names: Sequence[str]) -> None:
    """Let `host` resolve one name for each node. Other lookups fail at once, instead of waiting for a name server."""
    host.run("rm -f /etc/resolv.conf && echo nameserver 127.0.0.1 > /etc/resolv.conf")
    for address, name in zip(NODE_ADDRESSES, names, strict=True):
        host.run(f"echo {address} {name} >> /etc/hosts")


def publish(host: Host, routes: Mapping[str, str]) -> None:
    """Relay each ``HOST:PORT`` on `host` to another address, until the host ends."""
    relay = shlex.join([sys.executable, str(Path(__file__).with_name("relay.py")), json.dumps(routes)])
    host.run(f"{relay} > /dev/null 2>&1 &")


def use_all_protocols(host: Host, **settings: object) -> None:
    """Run ``clients.py`` on `host`, and fail if it does."""
    host.run(shlex.join([sys.executable, str(Path(__file__).with_name("clients.py")), json.dumps(settings)]), 240)


def wait_until(condition: Callable[[], bool], logs: Path) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, "\n".join(log.read_text()[-3000:] for log in sorted(logs.glob("*.log")))
        time.sleep(0.5)


def create_access_key(container: Container) -> dict[str, str]:
    created = container.execute("raftmq", "user", "add-key", "admin")
    assert created.returncode == 0, created.stderr
    return access_key(created.stdout)


def access_key(printed: str) -> dict[str, str]:
    """Convert the output of ``raftmq user add-key`` to arguments for boto3."""
    return {name.lower(): value for name, _, value in (line.partition("=") for line in printed.split())}
