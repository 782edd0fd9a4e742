"""Runs a real Kubernetes control plane in namespaces of its own, with ``kubelet.py`` in place of the machines."""

from __future__ import annotations

import base64
import json
import secrets
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.integration.containers.runtime import wait_until
from tests.integration.hosts import Host, why_missing

PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubectl", "helm", "openssl")
GATEWAY = "10.244.0.1"
"""The address of the control plane in the pods' network."""
API_PORT = 6443
KUBELET_PORT = 10250
CONTROLLERS = (
    "statefulset,deployment,replicaset,job,disruption,endpointslice,garbagecollector,serviceaccount,root-ca-cert-publisher,"
    "persistentvolume-binder,pvc-protection"
)
ZONES = {"a-1": "a", "a-2": "a", "a-3": "a", "b-1": "b", "b-2": "b", "c-1": "c"}
"""The zone of each machine."""


def why_unavailable() -> str:
    missing = [program for program in PROGRAMS if not shutil.which(program)]
    return f"not installed: {', '.join(missing)} (see deploy/README.md)" if missing else why_missing()


class ControlPlane:
    """Every program runs in the network of `host`, with this control plane's kubeconfig, and reaches nothing else."""

    def __init__(self, host: Host, folder: Path) -> None:
        self.host = host
        self.folder = folder
        self._kubeconfig = f"--kubeconfig={folder / 'kubeconfig'}"

    def run(self, *command: str | Path, text: str = "", check: bool = True) -> subprocess.CompletedProcess[str]:
        entered = [*self.host.enter, *map(str, command)]
        done = subprocess.run(entered, input=text, capture_output=True, text=True, check=False)
        assert not (check and done.returncode), f"{command[:4]}\n{done.stdout}{done.stderr}"
        return done

    def kubectl(self, *arguments: str, text: str = "", check: bool = True) -> subprocess.CompletedProcess[str]:
        return self.run("kubectl", self._kubeconfig, *arguments, text=text, check=check)

    def helm(self, *arguments: str | Path, check: bool = True) -> subprocess.CompletedProcess[str]:
        return self.run("helm", self._kubeconfig, *arguments, check=check)

    def get(self, *arguments: str) -> Any:
        return json.loads(self.kubectl("get", *arguments, "--output=json").stdout)

    def apply(self, *objects: dict[str, Any]) -> None:
        self.kubectl("apply", "--filename=-", text=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))

    def secret(self, name: str) -> dict[str, str]:
        return {key: base64.b64decode(value).decode() for key, value in self.get("secret", name)["data"].items()}

    def put_secret(self, name: str, files: dict[str, str]) -> None:
        self.apply({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": files})

    def execute(self, pod: str, *command: str, text: str = "", check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run a command as ``kubectl exec`` does."""
        prefix = json.loads((self.folder / f"{pod}.exec").read_text())
        return self.run(*prefix, *command, text=text, check=check)

    def log(self, pod: str) -> str:
        return (self.folder / f"{pod}.log").read_text()

    def start(self, name: str, *command: str | Path) -> None:
        """Run a program in the background until the control plane ends."""
        self.host.run(f"cd {self.folder}; {shlex.join(map(str, command))} < /dev/null > {name}.out 2>&1 &")


def _start_api_server(plane: ControlPlane) -> None:
    folder = plane.folder
    token = secrets.token_hex()
    (folder / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
    plane.host.run(
        f"cd {folder} && openssl req -x509 -newkey rsa:2048 -nodes -keyout api.key -out api.crt -subj /CN=kubernetes "
        f"-addext subjectAltName=IP:{GATEWAY}"
    )
    server = {"server": f"https://{GATEWAY}:{API_PORT}", "certificate-authority": str(folder / "api.crt")}
    kubeconfig = {
        "clusters": [{"name": "test", "cluster": server}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    (folder / "kubeconfig").write_text(json.dumps(kubeconfig))
    (folder / "kubeconfig").chmod(0o600)
    plane.start("etcd", "etcd", "--data-dir=etcd", "--unsafe-no-fsync")
    plane.start(
        "api-server",
        "kube-apiserver",
        "--etcd-servers=http://127.0.0.1:2379",
        f"--advertise-address={GATEWAY}",
        f"--secure-port={API_PORT}",
        "--tls-cert-file=api.crt",
        "--tls-private-key-file=api.key",
        "--token-auth-file=tokens.csv",
        "--authorization-mode=RBAC",
        "--service-cluster-ip-range=10.96.0.0/16",
        "--service-account-issuer=https://kubernetes.default.svc",
        "--service-account-key-file=api.key",
        "--service-account-signing-key-file=api.key",
        "--kubelet-preferred-address-types=InternalIP",
        "--disable-admission-plugins=TaintNodesByCondition",
    )
    wait_until(lambda: plane.kubectl("get", "--raw=/readyz", check=False).returncode == 0, folder)


def _machine(name: str, zone: str) -> dict[str, Any]:
    room = {"cpu": "64", "memory": "256Gi", "pods": "100"}
    labels = {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": zone}
    status = {
        "capacity": room,
        "allocatable": room,
        "addresses": [{"type": "InternalIP", "address": GATEWAY}],
        "daemonEndpoints": {"kubeletEndpoint": {"Port": KUBELET_PORT}},
    }
    return {"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": labels}, "status": status}


def _storage_class() -> dict[str, Any]:
    metadata = {"name": "disks", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}
    kind = {"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass"}
    volumes = {"provisioner": "test/disks", "volumeBindingMode": "WaitForFirstConsumer", "allowVolumeExpansion": True}
    return {**kind, "metadata": metadata, **volumes}


@contextmanager
def control_plane(folder: Path) -> Iterator[ControlPlane]:
    """Yield a control plane whose default namespace enforces the ``restricted`` Pod Security level."""
    plane = ControlPlane(Host(), folder)
    try:
        plane.host.mount(folder / "root")
        plane.host.run(
            f"mount -t tmpfs tmpfs /run && rm -f /etc/resolv.conf && echo nameserver {GATEWAY} > /etc/resolv.conf"
            f" && ip link set lo up && ip link add pods type bridge && ip address add {GATEWAY}/16 dev pods"
            " && ip link set pods address 02:00:00:00:00:01 up"
        )
        _start_api_server(plane)
        common = ("--kubeconfig=kubeconfig", "--leader-elect=false", "--secure-port=0")
        options = (f"--controllers={CONTROLLERS}", "--root-ca-file=api.crt", "--pvclaimbinder-sync-period=2s")
        plane.start("controllers", "kube-controller-manager", *common, *options)
        plane.start("scheduler", "kube-scheduler", *common)
        plane.apply(_storage_class(), *(_machine(name, zone) for name, zone in ZONES.items()))
        plane.kubectl("label", "namespace", "default", "pod-security.kubernetes.io/enforce=restricted")
        kubelet = Path(__file__).with_name("kubelet.py")
        plane.start("kubelet", "env", "no_proxy=*", sys.executable, "-u", kubelet, GATEWAY)
        yield plane
    finally:
        plane.host.end()
