"""The systemd deployment of the manual, on hosts made of namespaces. This module takes the place of systemd."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from tests.integration.containers.runtime import wait_until
from tests.integration.hosts import Host

ROOT = Path(__file__).parents[2]
CONFIG = "/etc/raftmq/cluster.yml"
CERTS = "/etc/raftmq/certs"


def manual(page: str, beginning: str) -> str:
    """Return the command on a page of the manual that begins like this."""
    found = re.search(rf"{re.escape(beginning)}[^`#\n]*", (ROOT / "docs" / page).read_text())
    assert found, f"docs/{page} has no command that begins with {beginning}"
    return found[0].strip()


class Deployment:
    """Hosts with raftmq installed, and their operator, who works on the first."""

    def __init__(self, machines: list[Host], addresses: dict[str, str], logs: Path) -> None:
        self.hosts = dict(enumerate(machines, start=1))
        self.logs = logs
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        for number, host in self.hosts.items():
            own = addresses | {f"mq{number}": "127.0.1.1", "localhost": "127.0.0.1"}  # as on Debian
            self.write(number, "/etc/hosts", "".join(f"{address} {name}\n" for name, address in own.items()))
            self.write(number, "/etc/resolv.conf", "nameserver 127.0.0.1\n")  # so that other lookups fail at once
            host.run(f"ln -s {sys.prefix} /opt/raftmq")  # in place of pip install
            host.run(manual("operate/deploying.md", "useradd"))

    def run(self, command: str, number: int = 1) -> str:
        environment = f"export PATH=/opt/raftmq/bin:$PATH RAFTMQ_CONFIG={CONFIG}"
        output = self.hosts[number].run(f"{environment}; exec 2>&1; {command}", 600)
        with (self.logs / "operator.log").open("a") as log:
            log.write(f"$ {command}\n{output}")
        return output

    def write(self, number: int, file: str, text: str) -> None:
        """Write a file as scp does: one that exists keeps its owner."""
        self.hosts[number].run(f"mkdir -p {Path(file).parent} && printf %s {shlex.quote(text)} > {file}")

    def status(self) -> str:
        return self.run("raftmq cluster status || true")

    def until(self, condition: Callable[[], bool]) -> None:
        wait_until(condition, self.logs)

    # -- processes ---------------------------------------------------------------------------------------------------

    def spawn(self, number: int, name: str, command: str) -> None:
        line = f"echo $$ > /var/{name}.pid; exec {command}"
        with (self.logs / f"{name}.log").open("ab") as log:
            self.processes[name] = subprocess.Popen(
                [*self.hosts[number].enter, "sh", "-c", line], stdout=log, stderr=log
            )

    def signal(self, number: int, name: str, signal: str) -> None:
        self.hosts[number].run(f"kill -{signal} $(cat /var/{name}.pid)")

    def serve(self, number: int, environment: str = "") -> None:
        """Do what systemd does with the unit."""
        self.hosts[number].run("install -d -o raftmq -g raftmq -m 0700 /var/lib/raftmq")
        (start,) = re.findall(r"^ExecStart=(.*)$", (ROOT / "deploy/systemd/raftmq.service").read_text(), re.MULTILINE)
        user = "setpriv --reuid=raftmq --regid=raftmq --clear-groups"
        self.spawn(number, f"node-{number}", f"{user} env RAFTMQ_NODE={number} {environment} {start}")

    def is_running(self, number: int) -> bool:
        return self.processes[f"node-{number}"].poll() is None

    def stop(self, number: int, signal: str) -> int:
        self.signal(number, f"node-{number}", signal)
        return self.processes[f"node-{number}"].wait(120)

    def count(self, number: int, event: str) -> int:
        return (self.logs / f"node-{number}.log").read_text().count(event)

    # -- files -------------------------------------------------------------------------------------------------------

    def copy_certificates(self, number: int) -> None:
        if number != 1:
            for name in ("ca.pem", "access.seed", f"node-{number}.key", f"node-{number}.pem"):
                self.write(number, f"{CERTS}/{name}", self.run(f"cat {CERTS}/{name}"))
        self.hosts[number].run(manual("operate/deploying.md", "chown raftmq").replace("node-1", f"node-{number}"))
