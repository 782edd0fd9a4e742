"""The tasks of docs/operate/kubernetes.md, with Helm and a real control plane."""

from __future__ import annotations

import ssl
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.integration.kubernetes.control_plane import ZONES, ControlPlane
from tests.integration.kubernetes.operators import issue_certificates, scrape
from tests.integration.kubernetes.release import Release

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(900)]


def served_certificates(release: Release) -> set[bytes]:
    fetch = "import ssl, sys; print(ssl.get_server_certificate((sys.argv[1], 9601)), end='')"
    addresses = (pod["status"]["podIP"] for pod in release.pods().values())
    return {ssl.PEM_cert_to_DER_cert(release.plane.run(sys.executable, "-c", fetch, one).stdout) for one in addresses}


def test_pods_spread_over_zones_and_use_their_zone_as_rack(release: Release) -> None:
    zones = [ZONES[pod["spec"]["nodeName"]] for _, pod in sorted(release.pods().items())]
    assert sorted(zones) == ["a", "b", "c"]
    assert [node["info"]["rack"] for _, node in sorted(release.healthy_nodes().items())] == zones


def test_the_pod_monitor_can_scrape_every_node(release: Release) -> None:
    release.wait_until(
        lambda: ["raftmq_node_ready 1" in page for page in scrape(release.plane, "raftmq")] == [True] * 3
    )


def test_helm_upgrade_with_an_invalid_value_fails_without_changing_pods(release: Release) -> None:
    before = release.plane.get("configmap", "raftmq")["data"], release.pod_ids()
    for value, key in (
        ("config.timeouts.election_timeout_ms=200", "timeouts.election_timeout_ms"),
        ("definitions.topics.a.settings.retension=1d", "retension"),
        ("replicas=2", "quorum"),
        ("persistence.size=1Gi", "persistence.size"),
    ):
        failed = release.upgrade(value, check=False)
        assert failed.returncode != 0
        assert key in failed.stdout + failed.stderr
    assert (release.plane.get("configmap", "raftmq")["data"], release.pod_ids()) == before


def test_helm_scaling_up_and_down_moves_replicas_without_restarting_existing_pods(release: Release) -> None:
    before = release.pod_ids()

    def scale_down() -> None:
        release.upgrade("replicas=3")
        release.wait_until(lambda: len(release.claims()) == 3)
        assert release.healthy_nodes().keys() == {1, 2, 3}

    release.upgrade("replicas=4")
    assert release.healthy_nodes()[4]["replicas"] > 0
    release.delete_stateful_set()
    scale_down()

    release.upgrade("replicas=5")  # node 4 needs a new volume
    assert release.healthy_nodes()[4]["replicas"] > 0
    release.raftmq("topic", "create", "wide", "--partitions=1", "--replicas=4")
    refused = release.upgrade("replicas=3", check=False).stderr
    assert "wide has 4 replicas" in refused
    assert "draining" not in refused
    release.raftmq("topic", "delete", "wide", "--yes")
    scale_down()
    assert release.pod_ids() == before
    assert release.has_orders()


def test_helm_refuses_to_scale_down_while_the_nodes_are_stopped(plane: ControlPlane) -> None:
    stopped = Release(plane, "raftmq-stopped")
    stopped.install("replicas=4", "nodeSelector.machine=none", options=("--no-hooks",))
    stopped.wait_until(lambda: len(stopped.claims()) == 4)
    plane.kubectl("scale", "statefulset", stopped.name, "--replicas=0")
    assert "--replicas=4" in stopped.install("replicas=3", check=False).stderr
    stopped.uninstall()
    assert "data-raftmq-stopped-3" in stopped.install("replicas=3", check=False).stderr
    assert len(stopped.claims()) == 4


def test_helm_upgrade_enlarges_persistent_volumes_without_restarting_pods(release: Release) -> None:
    before = release.pod_ids()
    release.upgrade("persistence.size=200Gi")
    assert list(release.claims().values()) == ["200Gi"] * 3
    (template,) = release.plane.get("statefulset", "raftmq")["spec"]["volumeClaimTemplates"]
    assert template["spec"]["resources"]["requests"]["storage"] == "200Gi"
    assert release.pod_ids() == before


def test_node_rebuilds_its_replicas_after_its_volume_is_replaced(release: Release) -> None:
    release.replace_volume(3)
    assert release.healthy_nodes()[3]["replicas"] > 0
    assert release.has_orders()


def test_helm_upgrade_renews_certificates_without_a_restart(release: Release) -> None:
    pods = release.pod_ids()
    old = served_certificates(release)
    release.upgrade()
    release.wait_until(lambda: not served_certificates(release) & old)
    assert release.pod_ids() == pods


def test_renewal_job_replaces_certificates_that_are_due_and_helm_can_still_upgrade(release: Release) -> None:
    pods = release.pod_ids()
    old = served_certificates(release)
    spec = release.plane.get("cronjob", "raftmq-renew")["spec"]["jobTemplate"]["spec"]
    [lifetime] = (one for one in spec["template"]["spec"]["containers"][0]["env"] if one["name"] == "VALID_FOR_DAYS")
    lifetime["value"] = "1000"  # less than half of that is left
    release.plane.apply({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "renew"}, "spec": spec})
    release.wait_until(lambda: not served_certificates(release) & old)
    assert len(release.healthy_nodes()) == 3
    release.upgrade()
    assert release.pod_ids() == pods


def test_standby_helm_release_mirrors_another_and_can_be_promoted(plane: ControlPlane, release: Release) -> None:
    login = {"ca.pem": plane.secret("raftmq-tls")["ca.pem"], "password": plane.secret("raftmq-admin")["password"]}
    plane.put_secret("source", login)
    standby = Release(plane, "raftmq-standby")
    source = ("mirror.fromRaftmq=raftmq.default.svc:9401", "mirror.user=admin", "mirror.existingSecret=source")
    standby.install("replicas=1", *source)
    standby.wait_until(standby.has_orders)
    standby.raftmq("mirror", "promote", "*", "--yes")
    standby.upgrade("mirror.fromRaftmq=")
    standby.raftmq("produce", "orders", text="after the failover\n")
    standby.uninstall()


def test_helm_upgrade_rolls_out_a_new_image_and_switches_to_cert_manager(plane: ControlPlane, release: Release) -> None:
    before = release.pod_ids()
    with ThreadPoolExecutor() as pool:
        upgrade = pool.submit(release.upgrade, "image.tag=2", "tls.certManager.enabled=true")
        release.wait_until(lambda: len(plane.get("certificates.cert-manager.io")["items"]) == 3)
        issue_certificates(plane)
        upgrade.result()
    assert not release.pod_ids() & before
    assert {pod["spec"]["containers"][0]["image"] for pod in release.pods().values()} == {"raftmq:2"}
    renewed = set(map(ssl.PEM_cert_to_DER_cert, issue_certificates(plane)))
    release.wait_until(lambda: served_certificates(release) == renewed)
    assert release.healthy_nodes().keys() == {1, 2, 3}
    assert release.has_orders()
