"""Three nodes on three hosts, set up with the commands of docs/operate/deploying.md. Each has only its own files."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.integration.containers.runtime import access_key, use_all_protocols
from tests.integration.hosts import Host, hosts, why_missing

pytestmark = [pytest.mark.integration, pytest.mark.slow]

GUIDE = (Path(__file__).parents[2] / "docs" / "operate/deploying.md").read_text()
UNIT = (Path(__file__).parents[2] / "deploy" / "systemd" / "raftmq.service").read_text()
PASSWORD = "correct horse battery"
ADDRESSES = ("10.0.1.11", "10.0.2.12", "10.0.3.13")


def _command(beginning: str) -> str:
    """The command of the guide that begins like this."""
    found = re.search(rf"{re.escape(beginning)}[^`\n]*", GUIDE)
    assert found, f"docs/operate/deploying.md has no command that begins with {beginning}"
    return found[0]


def _install(host: Host) -> None:
    host.run(f"ln -s {sys.prefix} /opt/raftmq")  # in place of pip install
    host.run(_command("useradd"))


def _copy(file: str, source: Host, target: Host) -> None:
    """As scp does: what the source's user can read, into a file of the target's."""
    text = source.run(f"base64 -w0 {file}")
    target.run(f"mkdir -p {Path(file).parent} && echo {text} | base64 -d > {file}")


def _serve(host: Host, number: int, logs: Path) -> subprocess.Popen[bytes]:
    """What systemd does with the unit."""
    host.run("install -d -o raftmq -g raftmq -m 0700 /var/lib/raftmq")
    (start,) = re.findall(r"^ExecStart=(.*)$", UNIT, re.MULTILINE)
    command = f"env RAFTMQ_NODE={number} {start}"
    user = ("setpriv", "--reuid=raftmq", "--regid=raftmq", "--clear-groups")
    with (logs / f"node-{number}.log").open("wb") as log:
        return subprocess.Popen([*host.enter, *user, *shlex.split(command)], stdout=log, stderr=log)


def test_deployment_guide_sets_up_three_hosts_that_serve_all_protocols(tmp_path: Path) -> None:
    if reason := why_missing():
        pytest.skip(reason)
    with hosts(ADDRESSES, tmp_path) as found:
        first = found[0]
        for host in found:
            _install(host)
        first.run(_command("/opt/raftmq/bin/raftmq init"))
        assert "can be used: 3 nodes" in first.run(_command("/opt/raftmq/bin/raftmq config check"))
        for number, host in enumerate(found, start=1):
            own = [f"/etc/raftmq/certs/node-{number}.{end}" for end in ("pem", "key")]
            for file in ("/etc/raftmq/cluster.yml", "/etc/raftmq/certs/ca.pem", "/etc/raftmq/certs/access.seed", *own):
                if host is not first:
                    _copy(file, first, host)
            host.run(_command("chown raftmq").replace("node-1", f"node-{number}"))
        nodes = [_serve(host, number, tmp_path) for number, host in enumerate(found, start=1)]
        status = _command("/opt/raftmq/bin/raftmq cluster status")
        deadline = time.monotonic() + 60
        while "healthy" not in (output := first.run(f"{status} || true")):
            assert time.monotonic() < deadline, output
            time.sleep(0.5)
        raftmq = "/opt/raftmq/bin/raftmq"
        config = "--config /etc/raftmq/cluster.yml"
        first.run(f"{raftmq} topic create orders {config}")
        first.run(f"echo one | {raftmq} produce orders {config}")
        assert "one" in first.run(f"{raftmq} consume orders --from earliest --max 1 {config}")
        first.run(f"echo {PASSWORD} | {_command(f'{raftmq} user add admin')}")
        key = access_key(first.run(_command(f"{raftmq} user add-key")))
        ports = {"grpc": 9401, "kafka": 9701, "amqp": 9801, "sqs": 9901, "console": 9601}
        addresses = {protocol: f"{ADDRESSES[1]}:{port}" for protocol, port in ports.items()}
        certs = {"ca": "/etc/raftmq/certs/ca.pem", "certificate": "/etc/raftmq/certs/admin.pem"}
        use_all_protocols(first, runs=["first"], password=PASSWORD, key=key, **certs, **addresses)
    for node in nodes:
        node.wait(timeout=10)  # they have ended with their hosts
