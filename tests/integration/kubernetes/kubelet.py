"""Stands in for the kubelets, the volume provisioner and the DNS of a test's control plane, in its default namespace.

A pod gets its own network, host name, user, variables and volumes. Its image is replaced by the raftmq that runs the
tests, and resource limits are not enforced. The name of a Service leads directly to its pods.

The program runs in the control plane's directory, and writes POD.log and POD.exec there.
"""

from __future__ import annotations

import base64
import json
import os
import re
import shlex
import socket
import ssl
import struct
import subprocess
import sys
import time
import traceback
from collections import defaultdict
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count
from pathlib import Path
from socketserver import BaseRequestHandler, UDPServer
from threading import Event, Thread
from typing import Any, ClassVar
from urllib.error import HTTPError
from urllib.request import Request, urlopen

GATEWAY = sys.argv[1]
HERE = Path.cwd()
BASE = "/api/v1/namespaces/default"
TOKEN = Path("tokens.csv").read_text().partition(",")[0]
API_TLS = ssl.create_default_context(cafile="api.crt")
PROBE_TLS = ssl._create_unverified_context()
POLL_S = 0.5
RESTART_S = 3
REFRESH_S = 5
A_RECORD = bytes.fromhex("c00c 0001 0001 00000001 0004")
"""The start of an answer: the name in the question, type A, class IN, one second to live, and four bytes of data."""
_numbers = count(2)


class Missing(Exception):
    """An object does not exist, or not yet."""


def api(path: str, method: str = "GET", body: object = None) -> Any:
    kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
    data = None if body is None else json.dumps(body).encode()
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": kind}
    try:
        with urlopen(Request(f"https://{GATEWAY}:6443{path}", data, headers, method=method), context=API_TLS) as answer:
            return json.load(answer)
    except HTTPError as error:
        with error:
            raise (Missing(path) if error.code == 404 else OSError(error.read().decode())) from None


def now() -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())


def stored_files(kind: str, source: dict[str, Any]) -> dict[str, bytes]:
    """Return the files that a Secret or ConfigMap contributes to a volume."""
    try:
        data = api(f"{BASE}/{kind.lower()}s/{source.get('secretName') or source['name']}").get("data", {})
    except Missing:
        if source.get("optional"):
            return {}
        raise
    files = {key: base64.b64decode(value) if kind == "secret" else value.encode() for key, value in data.items()}
    return {item["path"]: files[item["key"]] for item in source["items"]} if "items" in source else files


def expand(text: str, variables: dict[str, str]) -> str:
    """Replace $$ by $, and $(NAME) by the variable if it exists."""
    return re.sub(r"\$\$|\$\(([^)]*)\)", lambda at: "$" if at[0] == "$$" else variables.get(at[1], at[0]), text)


class Pod(Thread):
    def __init__(self, pod: dict[str, Any]) -> None:
        super().__init__(daemon=True)
        self.pod, self.spec, self.name = pod, pod["spec"], pod["metadata"]["name"]
        self.number = next(_numbers)
        self.address = f"10.244.{self.number // 250}.{self.number % 250 + 2}"
        self.folder = HERE / "pods" / pod["metadata"]["uid"]
        self.deleted = Event()
        self._sources: dict[str, Path] = {}
        self._token = b""
        self._reported: object = None

    def run(self) -> None:
        link = f"pod{self.number}"
        inside = f"ip -n {link}"
        subprocess.check_call(
            f"ip netns add {link} && ip link add {link} type veth peer name eth0 netns {link}"
            f" && ip link set {link} master pods up && {inside} link set lo up && {inside} link set eth0 up"
            f" && {inside} address add {self.address}/16 dev eth0",
            shell=True,
        )
        while not self._update_volumes() and not self.deleted.wait(POLL_S):
            pass
        containers = [*self.spec.get("initContainers", ()), *self.spec["containers"]]
        has_succeeded = all(map(self._run_to_end, containers))
        self._report("Succeeded" if has_succeeded else "Failed", ready=False)
        subprocess.check_call(f"ip link delete {link} && ip netns delete {link}", shell=True)
        self.deleted.wait()
        with suppress(Missing):
            api(f"{BASE}/pods/{self.name}", "DELETE", {"gracePeriodSeconds": 0})

    def _files(self, kind: str, source: dict[str, Any]) -> dict[str, bytes]:
        if kind == "projected":
            parts = (self._files(*next(iter(part.items()))) for part in source["sources"])
            return {name: content for part in parts for name, content in part.items()}
        if kind == "serviceAccountToken":
            path = f"{BASE}/serviceaccounts/{self.spec['serviceAccountName']}/token"
            self._token = self._token or api(path, "POST", {"spec": {}})["status"]["token"].encode()
            return {source["path"]: self._token}
        if kind == "downwardAPI":
            return {item["path"]: self._field(item).encode() for item in source["items"]}
        return stored_files(kind, source) if kind in ("secret", "configMap") else {}

    def _field(self, reference: dict[str, Any]) -> str:
        section, key = reference["fieldRef"]["fieldPath"].split(".")
        return str(self.pod[section][key])

    def _update_volumes(self) -> bool:
        """Create or refresh the volumes, and return whether all their sources exist."""
        try:
            for volume in self.spec["volumes"]:
                ((kind, source),) = ((key, value) for key, value in volume.items() if key != "name")
                folder, files = self.folder / volume["name"], self._files(kind, source)
                if kind == "persistentVolumeClaim":
                    claim = api(f"{BASE}/persistentvolumeclaims/{source['claimName']}")
                    folder = HERE / "disks" / claim["spec"]["volumeName"]
                folder.mkdir(parents=True, exist_ok=True)
                self._give_to_group(folder, 0o2775)
                for name, content in files.items():
                    if not (folder / name).exists() or (folder / name).read_bytes() != content:
                        (folder / ".new").write_bytes(content)
                        self._give_to_group(folder / ".new", source["defaultMode"])
                        (folder / ".new").rename(folder / name)
                self._sources[volume["name"]] = folder
        except Missing:
            return False
        return True

    def _give_to_group(self, path: Path, mode: int) -> None:
        os.chown(path, 0, self.spec["securityContext"]["fsGroup"])
        path.chmod(mode)

    def _variables(self, container: dict[str, Any]) -> dict[str, str]:
        found = {"PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin"}
        found |= {"KUBERNETES_SERVICE_HOST": GATEWAY, "KUBERNETES_SERVICE_PORT": "6443"}
        for source in container.get("envFrom", ()):
            found |= {key: value.decode() for key, value in stored_files("secret", source["secretRef"]).items()}
        for one in container.get("env", ()):
            if "valueFrom" not in one:
                found[one["name"]] = expand(one.get("value", ""), found)
            elif secret := one["valueFrom"].get("secretKeyRef"):
                found[one["name"]] = stored_files("secret", secret)[secret["key"]].decode()
            else:
                found[one["name"]] = self._field(one["valueFrom"])
        return found

    def _prefix(self, container: dict[str, Any], variables: dict[str, str]) -> list[str]:
        """Return the command that runs its further arguments in the container."""
        user = self.spec["securityContext"]
        steps = [f"hostname {self.name[:63]}", "mkdir -p /var/lib/raftmq", "cd /var/lib/raftmq"]
        for mount in container["volumeMounts"]:
            source = self._sources[mount["name"]]
            target = mount["mountPath"]
            steps.append(f"mkdir -p {target} && mount --bind {'-o ro' * mount.get('readOnly', 0)} {source} {target}")
        return [
            *("nsenter", f"--net=/run/netns/pod{self.number}", "unshare", "--mount", "--uts"),
            *("sh", "-c", " && ".join([*steps, 'exec "$@"']), "sh"),
            *(
                "setpriv",
                f"--reuid={user['runAsUser']}",
                f"--regid={user['runAsGroup']}",
                f"--groups={user['fsGroup']}",
            ),
            *("--no-new-privs", "env", "-i", *(f"{name}={value}" for name, value in variables.items())),
        ]

    def _run_to_end(self, container: dict[str, Any]) -> bool:
        """Run a container as often as the restart policy says, and return whether it succeeded."""
        is_main = container in self.spec["containers"]
        policy = self.spec["restartPolicy"]
        while not self.deleted.is_set():
            has_succeeded = self._run_once(container) == 0
            if policy == "Never" or (has_succeeded and not (is_main and policy == "Always")):
                return has_succeeded
            self._report("Running" if is_main else "Pending", ready=False)
            self.deleted.wait(RESTART_S)
        return False

    def _run_once(self, container: dict[str, Any]) -> int:
        variables = self._variables(container)
        prefix = self._prefix(container, variables)
        command = container.get("command", ["raftmq"])
        command = [expand(word, variables) for word in (*command, *container.get("args", ()))]
        Path(f"{self.name}.exec").write_text(json.dumps(prefix))
        print(now(), self.name, shlex.join(command))
        with Path(f"{self.name}.log").open("ab") as log:
            process = subprocess.Popen([*prefix, *command], stdout=log, stderr=log)
        refreshed = time.monotonic()
        while process.poll() is None and not self.deleted.is_set():
            is_main = container in self.spec["containers"]
            self._report("Running" if is_main else "Pending", ready=is_main and self._is_ready(container))
            if time.monotonic() > refreshed + REFRESH_S:
                self._update_volumes()
                refreshed = time.monotonic()
            self.deleted.wait(2 * POLL_S)
        process.terminate()
        try:
            return process.wait(self.spec["terminationGracePeriodSeconds"])
        except subprocess.TimeoutExpired:
            process.kill()
            return process.wait()

    def _is_ready(self, container: dict[str, Any]) -> bool:
        if "readinessProbe" not in container:
            return True
        probe = container["readinessProbe"]["httpGet"]
        (port,) = (one["containerPort"] for one in container["ports"] if one["name"] == probe["port"])
        url = f"{probe['scheme'].lower()}://{self.address}:{port}{probe['path']}"
        try:
            urlopen(url, context=PROBE_TLS, timeout=container["readinessProbe"]["timeoutSeconds"]).close()
        except OSError:
            return False
        return True

    def _report(self, phase: str, *, ready: bool) -> None:
        if self._reported != (phase, ready):
            self._reported = phase, ready
            print(now(), self.name, phase, "ready" * ready)
            conditions = [{"type": "Ready", "status": str(ready), "lastTransitionTime": now()}]
            status = {"phase": phase, "podIP": self.address, "podIPs": [{"ip": self.address}], "conditions": conditions}
            with suppress(Missing):
                api(f"{BASE}/pods/{self.name}/status", "PATCH", {"status": status})


def provision(claim: dict[str, Any]) -> None:
    """Create a volume for a new claim. Kubernetes binds them."""
    name = f"disk-{claim['metadata']['uid']}"
    reference = {key: claim["metadata"][key] for key in ("namespace", "name", "uid")}
    spec = {key: claim["spec"][key] for key in ("accessModes", "storageClassName")}
    spec |= {"capacity": claim["spec"]["resources"]["requests"], "claimRef": reference, "hostPath": {"path": "/none"}}
    try:
        api(f"/api/v1/persistentvolumes/{name}")
    except Missing:
        api("/api/v1/persistentvolumes", "POST", {"metadata": {"name": name}, "spec": spec})


def service_addresses() -> dict[str, list[str]]:
    names = defaultdict(list)
    for found in api("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices")["items"]:
        service = f"{found['metadata']['labels']['kubernetes.io/service-name']}.default.svc"
        for endpoint in (one for one in found["endpoints"] or () if one["conditions"]["ready"]):
            own = [f"{endpoint['hostname']}.{service}"] if "hostname" in endpoint else []
            for name in (service, *own):
                names[name] += endpoint["addresses"]
    return dict(names)


class Dns(BaseRequestHandler):
    """Answers queries for IPv4 addresses (RFC 1035, section 4.1)."""

    addresses: ClassVar[dict[str, list[str]]] = {}

    def handle(self) -> None:
        packet, connection = self.request
        name = []
        rest = packet[12:]
        while length := rest[0]:
            name.append(rest[1 : 1 + length].decode())
            rest = rest[1 + length :]
        question = packet[12 : len(packet) - len(rest) + 5]
        wants_ipv4 = rest[1:3] == b"\x00\x01"
        known = self.addresses.get(".".join(name).lower().removesuffix(".cluster.local"), [])
        records = [A_RECORD + socket.inet_aton(address) for address in known if wants_ipv4]
        header = struct.pack("!2sBBHH4x", packet, 0x85, 0x80 if known else 0x83, 1, len(records))
        connection.sendto(b"".join([header, question, *records]), self.client_address)


class Logs(BaseHTTPRequestHandler):
    """Serves /containerLogs/NAMESPACE/POD/CONTAINER, which Helm reads when a hook fails."""

    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(Path(f"{self.path.split('/')[3]}.log").read_bytes())


def main() -> None:
    logs = ThreadingHTTPServer((GATEWAY, 10250), Logs)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain("api.crt", "api.key")
    logs.socket = tls.wrap_socket(logs.socket, server_side=True)
    Thread(target=logs.serve_forever, daemon=True).start()
    Thread(target=UDPServer((GATEWAY, 53), Dns).serve_forever, daemon=True).start()
    pods: dict[str, Pod] = {}
    while True:
        try:
            for claim in api(f"{BASE}/persistentvolumeclaims")["items"]:
                is_scheduled = "volume.kubernetes.io/selected-node" in claim["metadata"].get("annotations", {})
                if is_scheduled and claim["status"]["phase"] == "Pending":
                    provision(claim)
            for pod in api(f"{BASE}/pods?fieldSelector=spec.nodeName!=")["items"]:
                if (uid := pod["metadata"]["uid"]) not in pods:
                    pods[uid] = Pod(pod)
                    pods[uid].start()
                if "deletionTimestamp" in pod["metadata"]:
                    pods[uid].deleted.set()
            Dns.addresses = service_addresses()
        except OSError:
            traceback.print_exc()
        time.sleep(POLL_S)


if __name__ == "__main__":
    main()
