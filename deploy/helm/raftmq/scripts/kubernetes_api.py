"""Calls the Kubernetes API as the pod's service account."""

import json
import os
import ssl
from http import HTTPStatus
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
TIMEOUT_S = 30


def call(method: str, path: str, body: object = None) -> Any:
    """Return the response, or None if the object does not exist. Any other error ends the program.

    ``{namespace}`` in `path` stands for the pod's namespace.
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
        "Content-Type": "application/merge-patch+json" if method == "PATCH" else "application/json",
    }
    connection.request(method, path, None if body is None else json.dumps(body), headers)
    response = connection.getresponse()
    text = response.read().decode()
    connection.close()
    if response.status == HTTPStatus.NOT_FOUND:
        return None
    if response.status >= HTTPStatus.BAD_REQUEST:
        raise SystemExit(f"Kubernetes refused {method} {path}: {text}")
    return json.loads(text)


def stateful_set(release: str) -> str:
    return f"/apis/apps/v1/namespaces/{{namespace}}/statefulsets/{release}"


def claim(release: str, node: int) -> str:
    return f"/api/v1/namespaces/{{namespace}}/persistentvolumeclaims/data-{release}-{node - 1}"


def restore_tickets(release: str) -> str:
    return f"/api/v1/namespaces/{{namespace}}/configmaps/{release}-restore"
