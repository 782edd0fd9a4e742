"""The Helm chart's rendered configuration, certificates and Services, with clients inside and outside the cluster."""

from __future__ import annotations

import base64
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.integration.containers import runtime
from tests.integration.containers.runtime import DEPLOY, NODE_ADDRESSES, Container, use_all_protocols, wait_until
from tests.integration.hosts import Host, hosts, why_missing

pytestmark = [pytest.mark.integration, pytest.mark.slow]

EXTERNAL = ("127.0.1.1", "127.0.1.2", "127.0.1.3")
PORTS = {"grpc": 9401, "kafka": 9092, "amqp": 5672, "sqs": 9324}
Objects = dict[tuple[str, str], Any]
"""Kubernetes objects by kind and name."""


def _render() -> Objects:
    values = ("--set", "image.repository=raftmq", "--set", f"external.hosts={{{','.join(EXTERNAL)}}}")
    text = subprocess.check_output(["helm", "template", "raftmq", DEPLOY / "helm" / "raftmq", "-n", "shop", *values])
    return {(one["kind"], one["metadata"]["name"]): one for one in yaml.safe_load_all(text) if one}


def _write_volumes(objects: Objects, pod: dict[str, Any], folder: Path) -> None:
    for volume in pod["volumes"]:
        if "configMap" in volume:
            files = objects["ConfigMap", volume["configMap"]["name"]]["data"]
        else:
            encoded = objects["Secret", volume["secret"]["secretName"]]["data"]
            files = {name: base64.b64decode(value).decode() for name, value in encoded.items()}
        for name, text in files.items():
            (runtime.volume(folder / volume["name"]) / name).write_text(text)


def _pod(index: int, host: Host, container: dict[str, Any], folder: Path) -> Container:
    environment = {variable["name"]: variable["value"] for variable in container["env"]}
    pod = Container(host, f"raftmq-{index}", environment, folder / f"raftmq-{index}.log")
    for mount in container["volumeMounts"]:
        source = runtime.volume(folder / f"data-{index}") if mount["name"] == "data" else folder / mount["name"]
        pod.mount(source, mount["mountPath"], read_only=mount.get("readOnly", False))
    return pod


def _load_balancers(objects: Objects) -> dict[str, str]:
    return {
        f"{external}:{port['port']}": f"{address}:{port.get('targetPort', port['port'])}"
        for index, (external, address) in enumerate(zip(EXTERNAL, NODE_ADDRESSES, strict=True))
        for port in objects["Service", f"raftmq-{index}-external"]["spec"]["ports"]
    }


def test_helm_chart_serves_clients_inside_and_outside_the_cluster(tmp_path: Path) -> None:
    if reason := why_missing() or ("" if shutil.which("helm") else "helm is not installed"):
        pytest.skip(reason)
    objects = _render()
    stateful_set = objects["StatefulSet", "raftmq"]["spec"]
    (container,) = stateful_set["template"]["spec"]["containers"]
    assert container["startupProbe"]["httpGet"] == container["livenessProbe"]["httpGet"]
    _write_volumes(objects, stateful_set["template"]["spec"], tmp_path)
    names = [f"raftmq-{index}.{stateful_set['serviceName']}.shop.svc.cluster.local" for index in range(3)]
    with hosts((*NODE_ADDRESSES, "10.0.0.20", "10.0.0.1"), tmp_path / "hosts") as (*node_hosts, inside, outside):
        for host in (*node_hosts, inside):
            runtime.add_names(host, [f"{name} raftmq.shop.svc" for name in names])
        runtime.publish(outside, _load_balancers(objects))
        pods = [_pod(index, host, container, tmp_path) for index, host in enumerate(node_hosts)]
        processes = [pod.start(container["args"]) for pod in pods]
        wait_until(lambda: all(pod.has_applied_definitions() for pod in pods), tmp_path)
        wait_until(lambda: pods[0].execute("raftmq", "cluster", "status").returncode == 0, tmp_path)
        login = {
            "password": (tmp_path / "admin" / "password").read_text(),
            "key": runtime.create_access_key(pods[0]),
            "ca": str(tmp_path / "tls" / "ca.pem"),
        }
        service = {protocol: f"raftmq.shop.svc:{port}" for protocol, port in (PORTS | {"console": 9601}).items()}
        use_all_protocols(inside, runs=["inside"], **login, **service)
        external = {protocol: f"{EXTERNAL[1]}:{port}" for protocol, port in PORTS.items()}
        use_all_protocols(outside, runs=["inside", "outside"], **login, **external)
    for process in processes:
        process.wait()
