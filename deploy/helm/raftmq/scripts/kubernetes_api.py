"""Calls the Kubernetes API as the pod's service account."""

import json
import os
import ssl
from collections.abc import Container
from http import HTTPStatus
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
TIMEOUT_S = 30
CONTENT_TYPES = {"PATCH": "application/merge-patch+json", "APPLY": "application/apply-patch+yaml"}


def call(
    method: str, path: str, body: object = None, *, manager: str = "raftmq", tolerated: Container[int] = ()
) -> Any:
    """Return the response, or None if its status is `tolerated` or the object to get or delete does not exist. Any
    other error ends the program.

    ``{namespace}`` in `path` stands for the pod's namespace. The method ``APPLY`` creates or updates an object with
    server-side apply, as the field manager `manager`. Unlike a POST, a Role can limit that to one name.
    """
    path = path.replace("{namespace}", (ACCOUNT / "namespace").read_text())
    connection = HTTPSConnection(
        os.environ["KUBERNETES_SERVICE_HOST"],
        int(os.environ["KUBERNETES_SERVICE_PORT"]),
        timeout=TIMEOUT_S,
        context=ssl.create_default_context(cafile=ACCOUNT / "ca.crt"),
    )
    headers = {
        "Authorization": f"Bearer {(ACCOUNT / 'token').read_text()}",
        "Content-Type": CONTENT_TYPES.get(method, "application/json"),
    }
    if method == "APPLY":
        method, path = "PATCH", f"{path}?fieldManager={manager}&force=true"
    connection.request(method, path, None if body is None else json.dumps(body), headers)
    response = connection.getresponse()
    text = response.read().decode()
    connection.close()
    if response.status in tolerated or (response.status == HTTPStatus.NOT_FOUND and method in ("GET", "DELETE")):
        return None
    if response.status >= HTTPStatus.BAD_REQUEST:
        raise SystemExit(f"Kubernetes refused {method} {path}: {text}")
    return json.loads(text)


def stateful_set(release: str) -> str:
    return f"/apis/apps/v1/namespaces/{{namespace}}/statefulsets/{release}"


def pod(release: str, node: int) -> str:
    return f"/api/v1/namespaces/{{namespace}}/pods/{release}-{node - 1}"


def claim(release: str, node: int) -> str:
    return f"/api/v1/namespaces/{{namespace}}/persistentvolumeclaims/data-{release}-{node - 1}"


def config_map(name: str) -> str:
    return f"/api/v1/namespaces/{{namespace}}/configmaps/{name}"


def secret(name: str) -> str:
    return f"/api/v1/namespaces/{{namespace}}/secrets/{name}"
