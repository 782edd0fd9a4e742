"""Restores a new release from a bucket. Helm's hook calls `plan`, and each pod runs this program before its node.

A disk must not be restored twice: it would return with the same disk id, without the votes and records that it has
acknowledged since. So `plan` writes one *ticket* for each node into a ConfigMap, and a pod deletes its ticket before
its node first starts. A volume that is replaced later stays empty, and is repaired from the other nodes.

The ConfigMap also records, under the key ``planned``, that this release was restored. Uninstalling deletes it.
"""

import asyncio
import json
import os
import shutil
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import kubernetes_api as api

from raftmq.cli.backup_location import BackupLocation, open_bucket, translate_backup_errors
from raftmq.cli.command_runner import explain_error
from raftmq.cli.run_node import local_node_id
from raftmq.config import ClusterConfig, load
from raftmq.node.backup.bucket.layout import choose_restore_point
from raftmq.node.backup.bucket.objects import list_points
from raftmq.node.backup.restore_writer import new_restore_id

RELEASE, URL = os.environ["RELEASE"], os.environ["RESTORE_URL"]
PLAN = f"{RELEASE}-restore"


def _stored_plan() -> dict[str, str]:
    return dict((api.call("GET", api.config_map(PLAN)) or {}).get("data", {}))


def plan(config: ClusterConfig, running: Any) -> None:
    """Choose the restore point and the restore id, which must be the same for all nodes, and write the tickets."""
    if running:
        if "restore" not in (one["name"] for one in running["spec"]["template"]["spec"].get("initContainers", ())):
            raise SystemExit("restore.url applies only to a new release, because a restore overwrites nothing")
        return
    if any(api.call("GET", api.claim(RELEASE, node.id)) for node in config.nodes):
        if "planned" in _stored_plan():
            return  # The volumes are this release's own. An interrupted upgrade has deleted the StatefulSet.
        raise SystemExit(
            f"the claims data-{RELEASE}-* exist, and a restore overwrites nothing: remove restore.url to use their "
            "data, or restore under another release name"
        )
    if not Path(os.environ["RAFTMQ_PASSWORD_FILE"]).exists():
        raise SystemExit("restored users keep their passwords: name the old release's Secret in admin.existingSecret")
    location = BackupLocation(URL, os.environ.get("RESTORE_AT"), os.environ.get("RESTORE_POINT"))
    try:
        with translate_backup_errors():
            point = choose_restore_point(asyncio.run(list_points(open_bucket(URL))), location.at_ms(), location.point)
    except Exception as error:  # noqa: BLE001  every error gets a message and an exit code
        sys.exit(explain_error(error))
    ticket = json.dumps({"point": point.id, "restore_id": new_restore_id()})
    data = {"planned": point.id} | {str(node.id): ticket for node in config.nodes}
    stored = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": PLAN}, "data": data}
    api.call("APPLY", api.config_map(PLAN), stored)
    print(f"the nodes will restore {point.id}")


def restore_this_node(config: ClusterConfig) -> None:
    node = local_node_id(config, socket.gethostname())
    stored, data = _stored_plan(), config.node(node).data_directory
    if "planned" not in stored and (not data.exists() or any(data.parent.glob("restore-*"))):
        raise SystemExit(
            f"this volume is not restored, and the ConfigMap {PLAN} has no plan: install the release with Helm's "
            "hooks, or remove restore.url if the other nodes already have the data"
        )
    if (ticket := stored.get(str(node))) is None:
        print("nothing to restore")
        return
    point, restore_id = (json.loads(ticket)[key] for key in ("point", "restore_id"))
    scratch = data.with_name(f"restore-{restore_id}")
    if scratch.exists():
        # An attempt of this restore has created both directories, and no node has used them.
        for directory in filter(Path.exists, (data, scratch)):
            shutil.rmtree(directory)
    elif data.exists():
        raise SystemExit(f"{data} exists, and is never overwritten: give this pod an empty volume")
    scratch.mkdir()
    options = ["--point", point, "--restore-id", restore_id, "--node", str(node), "--scratch", str(scratch)]
    if code := subprocess.call([sys.executable, "-m", "raftmq", "restore", URL, *options, *sys.argv[1:]]):  # noqa: S603
        sys.exit(code)
    api.call("PATCH", api.config_map(PLAN), {"data": {str(node): None}})
    shutil.rmtree(scratch)


if __name__ == "__main__":
    restore_this_node(load(os.environ["RAFTMQ_CONFIG"]))
