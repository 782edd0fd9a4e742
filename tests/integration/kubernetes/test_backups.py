"""Backing up to a real bucket and restoring from it, with Helm and a real control plane."""

from __future__ import annotations

import secrets
import sys
from datetime import UTC, datetime

import pytest

from raftmq.testing.seaweedfs import BUCKET, NOT_INSTALLED, PORT_COUNT, SeaweedFs, find_weed
from tests.integration.containers import runtime
from tests.integration.kubernetes.control_plane import GATEWAY, ControlPlane
from tests.integration.kubernetes.release import Release

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(900)]

PORT = 8333
URL = f"s3://{BUCKET}/kubernetes"
_SERVE = f"""
import pathlib, signal, sys
from raftmq.testing.seaweedfs import running_seaweedfs
with running_seaweedfs(sys.argv[1], pathlib.Path("bucket").resolve(), range({PORT}, {PORT + PORT_COUNT})):
    print("ready", flush=True)
    signal.pause()
"""


@pytest.fixture
def bucket(plane: ControlPlane) -> tuple[str, ...]:
    """Run SeaweedFS in the control plane's network, and return the values for using it."""
    plane.start("bucket", sys.executable, "-c", _SERVE, find_weed() or pytest.skip(NOT_INSTALLED))
    runtime.publish(plane.host, {f"{GATEWAY}:{PORT}": f"127.0.0.1:{PORT}"})
    plane.put_secret("bucket", SeaweedFs(f"http://{GATEWAY}:{PORT}", 0).environment)
    plane.put_secret("bucket-key", {"key": secrets.token_hex(32)})
    runtime.wait_until(lambda: "ready\n" in (plane.folder / "bucket.out").read_text(), plane.folder)
    return "bucket.existingSecret=bucket", "bucket.keySecret=bucket-key"


def test_helm_install_restores_a_backup_to_a_point_in_time_only_once(
    plane: ControlPlane, bucket: tuple[str, ...]
) -> None:
    original = Release(plane, "raftmq-original")
    original.install("replicas=1", *bucket, f"backup.url={URL}", "backup.every=2s")
    original.write_orders()
    (backup,) = original.pods("raftmq-backup")

    def await_new_restore_point() -> None:
        before = plane.log(backup).count("restore point ")
        original.wait_until(lambda: plane.log(backup).count("restore point ") > before + 1)

    await_new_restore_point()
    at = datetime.now(UTC).isoformat()
    original.raftmq("produce", "orders", text="a mistake\n")
    await_new_restore_point()
    assert "new release" in original.upgrade(f"restore.url={URL}", check=False).stderr
    original.uninstall()

    restored = Release(plane, "raftmq-restored")
    values = (*bucket, f"restore.url={URL}", f"restore.at={at}")
    plane.put_secret("tiered", {"id": "not for the backup"})
    key = "extraEnv[0].valueFrom.secretKeyRef"
    tiered = ("extraEnv[0].name=AWS_ACCESS_KEY_ID", f"{key}.name=tiered", f"{key}.key=id")
    values = (*values, *tiered, "admin.existingSecret=raftmq-original-admin")
    # After this failure, Helm runs the restore as an upgrade.
    assert restored.install("config.timeouts.election_timeout_ms=200", check=False).returncode != 0
    restored.install(*values)
    assert restored.healthy_nodes().keys() == {1, 2, 3}
    assert restored.has_orders()
    restored.delete_stateful_set()
    restored.upgrade()
    restored.replace_volume(3)
    assert plane.log("raftmq-restored-2").count("restored as of") == 1
    restored.uninstall()
    assert "data-raftmq-restored-* exist" in restored.install(*values, check=False).stderr


def test_restoring_a_backup_with_helm_hooks_disabled_leaves_the_pod_pending_and_logs_why(plane: ControlPlane) -> None:
    release = Release(plane, "raftmq-unplanned")
    log = plane.folder / "raftmq-unplanned-0.log"
    release.install("replicas=1", f"restore.url={URL}", options=("--no-hooks",))
    release.wait_until(lambda: log.exists() and "has no plan" in log.read_text())
    assert [pod["status"]["phase"] for pod in release.pods().values()] == ["Pending"]
    release.uninstall()
