"""The Helm chart's schema and rendered values. Tests with a control plane are in tests/integration/kubernetes."""

from __future__ import annotations

import re
import runpy
import shutil
import subprocess
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import yaml
from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from raftmq.config.loader import parse
from tools import helm_schema

pytestmark = pytest.mark.extended

CHART = helm_schema.FILE.parent
GIB = 2**30
HELM = shutil.which(Path(__file__).parents[1] / ".tools/helm/bin/helm") or shutil.which("helm")
needs_helm = pytest.mark.skipif(not HELM, reason="Helm is not installed: run 'make helm'")


def template(*values: str, chart: Path = CHART) -> subprocess.CompletedProcess[str]:
    options = [f"--set={value}" for value in ("image.repository=raftmq", *values)]
    command = [HELM, "template", "--kubeconfig=/dev/null", "raftmq", chart, *options]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def rendered(kind: str, *values: str, name: str = "raftmq", chart: Path = CHART) -> Any:
    done = template(*values, chart=chart)
    assert done.returncode == 0, done.stderr
    objects = filter(None, yaml.load_all(done.stdout, yaml.CSafeLoader))
    return next(one for one in objects if (one["kind"], one["metadata"]["name"]) == (kind, name))


def test_helm_values_schema_is_up_to_date() -> None:
    assert helm_schema.FILE.read_text() == helm_schema.text_of_schema(), "run 'python -m tools.helm_schema'"


@needs_helm
def test_helm_schema_rejects_mistyped_keys_and_values() -> None:
    mistakes = {
        "replica": "replica=3",
        "max_topic": "config.limits.max_topic=50",
        "max_partitions": "config.limits.max_partitions=many",
        "processes": "nodeConfig.processes=0",
        "kafka_prot": "nodeConfig.listeners.apps.kafka_prot=9094",
        "partition": "definitions.topics.orders.partition=3",
        "memory": "resources.limits.memory=512m",
        "size": "persistence.size=100GB",
        "antiAffinity": "antiAffinity=prefered",
        "every": "backup.every=hourly",
        "url": "restore.url=backups/raftmq",
    }
    done = template(*mistakes.values())
    assert done.returncode != 0
    assert [key for key in mistakes if key not in done.stderr] == []


@needs_helm
@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ("replicas=3", 1.5 * GIB),
        ("resources.limits.memory=1.5Gi", 1.125 * GIB),
        ("resources.limits.memory=8G,nodeConfig.processes=4", 1.5e9),
        ("resources.limits.memory=4294967296", 3 * GIB),
        (f"config.limits.memory_bytes={GIB}", GIB),
        (f"config.limits.memory_bytes={GIB},resources.limits.memory=1Gi", 0.75 * GIB),
        ("config.limits.memory_bytes=0", 0),
        ("resources.limits=null", 0),
    ],
)
def test_helm_derives_the_brokers_memory_limit_from_the_pod_memory_limit(values: str, expected: int) -> None:
    assert parse(rendered("ConfigMap", values)["data"]["cluster.yml"]).limits.memory_bytes == expected


@needs_helm
def test_helm_pod_user_ids_can_be_left_to_the_platform() -> None:
    ids = {"runAsUser", "runAsGroup", "fsGroup"}
    pod = rendered("StatefulSet", *(f"podSecurityContext.{key}=null" for key in ids))["spec"]["template"]["spec"]
    assert pod["securityContext"]["runAsNonRoot"]
    assert not ids & pod["securityContext"].keys()


@needs_helm
def test_helm_upgrade_that_reuses_the_oldest_chart_versions_values_renders_the_same_statefulset(tmp_path: Path) -> None:
    """``helm upgrade --reuse-values`` renders the new templates with the old chart's defaults."""
    chart = shutil.copytree(CHART, tmp_path / "raftmq")
    values = yaml.safe_load((CHART / "values.yaml").read_text())
    first = (
        "image replicas clusterDomain resources persistence antiAffinity nodeSelector tolerations podAnnotations tls "
        "admin external config nodeConfig definitions extraEnv"
    )
    del values["tls"]["certManager"]
    values["config"] = {"limits": {"memory_bytes": 1610612736}}
    (chart / "values.yaml").write_text(yaml.safe_dump({key: values[key] for key in first.split()}))
    assert rendered("StatefulSet", chart=chart) == rendered("StatefulSet")


@needs_helm
def test_only_the_rollout_job_restarts_pods_and_each_change_starts_a_new_one() -> None:
    assert rendered("StatefulSet")["spec"]["updateStrategy"] == {"type": "OnDelete"}
    texts = (template(f"podAnnotations.build={build}").stdout for build in "aab")
    first, same, other = (re.findall(r"name: (raftmq-rollout-\w+)", text) for text in texts)
    assert first == same != other


@needs_helm
def test_external_service_leads_to_its_pod_while_that_is_unready() -> None:
    service = rendered("Service", "external.hosts={a.example,b.example,c.example}", name="raftmq-0-external")
    assert service["spec"]["publishNotReadyAddresses"] is True


@needs_helm
@pytest.mark.parametrize("replicas", [3, 100])
def test_helm_hook_cannot_delete_the_volume_claim_of_a_remaining_node(replicas: int) -> None:
    values = (f"replicas={replicas}", "tls.existingSecret=tls")
    rules = rendered("Role", *values, name="raftmq-prepare")["rules"]
    (rule,) = (one for one in rules if "persistentvolumeclaims" in one["resources"] and "delete" in one["verbs"])
    assert f"data-raftmq-{replicas}" in rule["resourceNames"]
    assert not {f"data-raftmq-{index}" for index in range(replicas)} & set(rule["resourceNames"])


@needs_helm
@pytest.mark.parametrize("source", ["mirror.fromKafka={0}:1", "mirror.fromRaftmq={0}:1,mirror.user={0}"])
def test_helm_escapes_kubernetes_variable_references_in_values(source: str) -> None:
    text = "a$(RAFTMQ_USER)$$b"
    escaped = "a$$(RAFTMQ_USER)$$$$b"
    buckets = "backup.url=s3://b/{0},restore.url=s3://b/{0},restore.at={0},restore.point={0}"
    values = f"{source},mirror.existingSecret=s,mirror.topics[0]={{0}},mirror.exclude[0]={{0}},{buckets}"
    done = template(values.format(text))
    assert done.returncode == 0, done.stderr
    assert text not in done.stdout
    assert done.stdout.count(escaped) == values.count("{0}") + 1  # both the hook and the pods get restore.url


@needs_helm
def test_helm_passes_only_raftmq_config_variables_from_extra_env_to_the_restore_init_container() -> None:
    names = ("RAFTMQ_CFG_CLUSTER", "AWS_ACCESS_KEY_ID", "RELEASE")
    extra = [f"extraEnv[{index}].name={name},extraEnv[{index}].value=extra" for index, name in enumerate(names)]
    pod = rendered("StatefulSet", "restore.url=s3://b", "bucket.existingSecret=b", *extra)["spec"]["template"]["spec"]
    (restore,) = pod["initContainers"]
    assert [one["name"] for one in restore["env"] if one["value"] == "extra"] == ["RAFTMQ_CFG_CLUSTER"]


@needs_helm
def test_helm_push_worker_reads_endpoint_credentials_from_its_secret() -> None:
    keys = {"topic": "t", "group": "g", "url": "https://h", "user": "u", "existingSecret": "s", "proxy": "http://p"}
    keys |= {"authorization": "true", "clientCertificate": "true"}
    pod = rendered("Deployment", *(f"push.a.{key}={value}" for key, value in keys.items()), name="raftmq-push-a")
    assert pod["spec"]["template"]["spec"]["containers"][0]["args"][-7:-4] == [
        "--authorization-file=/etc/raftmq/push/authorization",
        "--client-cert-file=/etc/raftmq/push/client.pem",
        "--proxy=http://p",
    ]


@needs_helm
def test_helm_push_worker_has_its_own_user_and_no_cluster_key() -> None:
    keys = {"topic": "-t", "group": "g", "url": "https://h/$(RAFTMQ_USER)", "user": "u", "existingSecret": "s"}
    values = [f"push.{name}.{key}={value}" for name in ("a", "b") for key, value in keys.items()]
    spec = rendered("Deployment", *values, "push.b.replicas=0", "push.b.timeoutSeconds=100", name="raftmq-push-b")[
        "spec"
    ]
    pod = spec["template"]["spec"]
    (container,) = pod["containers"]
    assert container["args"][-5:] == ["--timeout=100s", "--", "-t", "g", "https://h/$$(RAFTMQ_USER)"]
    assert "--create" not in container["args"]
    assert (spec["replicas"], pod["terminationGracePeriodSeconds"]) == (0, 130)
    assert {"name": "RAFTMQ_USER", "value": "u"} in container["env"]
    secrets = {volume["secret"]["secretName"]: volume["secret"].get("items") for volume in pod["volumes"]}
    assert secrets == {"raftmq-tls": [{"key": "ca.pem", "path": "ca.pem"}], "s": None}
    assert "user" in template(*(value for value in values if ".user=" not in value)).stderr


@needs_helm
def test_chart_renews_the_certificates_that_it_has_issued_after_half_of_their_lifetime(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.syspath_prepend(CHART / "scripts")
    script = runpy.run_path(str(CHART / "scripts/renew.py"))
    objects = filter(None, yaml.load_all(template("tls.validForDays=10").stdout, yaml.CSafeLoader))
    by_name = {(one["kind"], one["metadata"]["name"]): one for one in objects}
    after_rollback = by_name["Job", "raftmq-renew-rollback"]
    assert after_rollback["spec"] == by_name["CronJob", "raftmq-renew"]["spec"]["jobTemplate"]["spec"]
    files, authority = (script["decoded"](by_name["Secret", f"raftmq-{name}"]["data"]) for name in ("tls", "authority"))
    now = datetime.now(UTC)
    assert script["renewed_files"](files, authority, 10, now + timedelta(days=4)) == {}

    renewed = script["renewed_files"](files, authority, 10, now + timedelta(days=6))
    assert set(renewed) == {name for name in files if name.startswith("node-")}
    old, new = (x509.load_pem_x509_certificate(source["node-2.pem"]) for source in (files, renewed))
    new.verify_directly_issued_by(x509.load_pem_x509_certificate(files["ca.pem"]))
    assert new.public_key() == load_pem_private_key(renewed["node-2.key"], None).public_key()
    assert new.not_valid_after_utc > now + timedelta(days=15)
    for kind in (x509.SubjectAlternativeName, x509.ExtendedKeyUsage):
        assert new.extensions.get_extension_for_class(kind) == old.extensions.get_extension_for_class(kind)
    for values in ("tls.certManager.enabled=true", "tls.existingSecret=own"):
        assert "CronJob" not in template(values).stdout
