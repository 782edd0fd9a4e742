"""The compose file's commands, variables, volumes and published ports, with clients inside and outside its network."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.integration.containers import runtime
from tests.integration.containers.runtime import DEPLOY, NODE_ADDRESSES, Container, use_all_protocols, wait_until
from tests.integration.hosts import Host, hosts, why_missing

pytestmark = [pytest.mark.integration, pytest.mark.slow]

COMPOSE = DEPLOY / "compose"
SERVICES = yaml.safe_load((COMPOSE / "compose.yml").read_text())["services"]
NODES = ("raftmq1", "raftmq2", "raftmq3")
PASSWORD = "correct horse battery"
SCRAPE = """
import base64, sys, urllib.request
login = {"Authorization": "Basic " + base64.b64encode(sys.argv[2].encode()).decode()}
print(urllib.request.urlopen(urllib.request.Request(f"http://{sys.argv[1]}/metrics", headers=login)).read().decode())
"""


def _container(name: str, host: Host, folder: Path) -> Container:
    service: dict[str, Any] = SERVICES[name]
    container = Container(host, service.get("hostname", "random"), service["environment"], folder / f"{name}.log")
    for source, target, *options in (mount.split(":") for mount in service["volumes"]):
        path = COMPOSE / source if source.startswith(".") else runtime.volume(folder / "volumes" / source)
        container.mount(path, target, read_only="ro" in options)
    for secret in service.get("secrets", ()):
        (folder / secret).write_text(PASSWORD)
        (folder / secret).chmod(0o444)
        container.mount(folder / secret, f"/run/secrets/{secret}")
    return container


def _published_ports() -> dict[str, str]:
    return {
        published: f"{address}:{port}"
        for name, address in zip(NODES, NODE_ADDRESSES, strict=True)
        for published, _, port in (entry.rpartition(":") for entry in SERVICES[name]["ports"])
    }


def _addresses(node: int, *, is_inside: bool) -> dict[str, str]:
    """Return the addresses that the deployment guide gives for a node."""
    if is_inside:
        ports = {"grpc": 9400, "kafka": 9092, "amqp": 5672, "sqs": 9324, "console": 9600}
        return {protocol: f"raftmq{node}:{port}" for protocol, port in ports.items()}
    ports = {"grpc": 9401, "kafka": 9092, "amqp": 5672, "sqs": 9324, "console": 9601}
    return {protocol: f"127.0.0.1:{port + node - 1}" for protocol, port in ports.items()}


def test_compose_cluster_serves_internal_and_external_clients_with_a_node_down(tmp_path: Path) -> None:
    if reason := why_missing():
        pytest.skip(reason)
    with hosts((*NODE_ADDRESSES, "10.0.0.20", "10.0.0.1"), tmp_path / "hosts") as (*node_hosts, inside, outside):
        for host in (*node_hosts, inside):
            runtime.add_names(host, NODES)
        runtime.publish(outside, _published_ports())
        assert _container("certs", inside, tmp_path).start(SERVICES["certs"]["command"]).wait() == 0
        nodes = [_container(name, host, tmp_path) for name, host in zip(NODES, node_hosts, strict=True)]
        health_check = ("python3", str(DEPLOY / "healthcheck.py"))
        assert nodes[0].execute(*health_check).returncode == 1
        processes = [node.start(SERVICES[name].get("command")) for name, node in zip(NODES, nodes, strict=True)]
        wait_until(lambda: all(node.has_applied_definitions() for node in nodes), tmp_path)
        wait_until(lambda: all(node.execute(*health_check).returncode == 0 for node in nodes), tmp_path)
        key = runtime.create_access_key(nodes[0])
        runs = list[str]()

        def use(node: int) -> None:
            for host in (inside, outside):
                runs.append(f"run-{len(runs)}")
                addresses = _addresses(node, is_inside=host is inside)
                use_all_protocols(host, runs=runs, password=PASSWORD, key=key, **addresses)

        use(1)
        (job,) = yaml.safe_load((COMPOSE / "prometheus.yml").read_text())["scrape_configs"]
        for target in job["static_configs"][0]["targets"]:
            scraped = nodes[0].execute(sys.executable, "-c", SCRAPE, target, f"prometheus:{PASSWORD}")
            assert "raftmq_node_ready" in scraped.stdout, scraped.stderr

        runtime.kill(processes[0])
        use(2)
        processes[0] = nodes[0].start()
        wait_until(lambda: nodes[1].execute("raftmq", "cluster", "status").returncode == 0, tmp_path)
    for process in processes:
        process.wait()
