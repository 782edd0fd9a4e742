"""Every alert and every diagnosis of a problem names a page of the manual that exists."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from raftmq.common.auth.permissions import allow_everything
from raftmq.health.assessment import ClusterSnapshot, Level
from raftmq.health.problems import Problem
from raftmq.health.types import DamageReport
from raftmq.node.monitoring import alerts, diagnostics
from raftmq.node.monitoring.runbooks import PAGES
from raftmq.v1 import monitoring_pb2
from tests.support.monitoring.explaining import PARTITION, TOPIC, snapshot

ROOT = Path(__file__).parents[3]
LEADERLESS = replace(TOPIC, partitions=(replace(PARTITION, leader=None, in_sync=()),))
LOST = "every replica of orders/0 has lost the records 0 to 9"


def exists(link: str) -> bool:
    path, _, anchor = link.partition("#")
    headings = re.findall(r"^#+ (.*)", (ROOT / path).read_text(), re.MULTILINE)
    return not anchor or anchor in [re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings]


def node_2_reports(**changes: object) -> ClusterSnapshot:
    seen = snapshot()
    answer = seen.survey.views[2]
    views = {**seen.survey.views, 2: replace(answer, view=replace(answer.view, **changes))}
    return replace(seen, survey=replace(seen.survey, views=views))


def test_every_prometheus_alert_links_to_a_page() -> None:
    groups = yaml.safe_load((ROOT / "deploy/prometheus/alerts.yml").read_text())["groups"]
    rules = [rule for group in groups for rule in group["rules"]]
    assert rules
    assert [rule["alert"] for rule in rules if not exists(rule["annotations"]["runbook"])] == []


def test_every_page_for_alerts_and_diagnoses_exists() -> None:
    assert PAGES.keys() == set(Problem)
    assert [page for page in PAGES.values() if not exists(page)] == []


@pytest.mark.parametrize(
    ("seen", "page"),
    [
        (snapshot(2), "lost-disk.md"),
        (snapshot(2, heard=True), "network-partition.md"),
        (snapshot(disk="low"), "full-disk.md"),
        (node_2_reports(damage=(LOST,)), "damaged-data.md"),
        (node_2_reports(certificate_problems=("node-2.key is missing",)), "renew-certificates.md"),
        (node_2_reports(slow_sync_ms=900), "#cluster-health"),
        (node_2_reports(suspect=True), "#disk-snapshots"),
    ],
)
def test_alert_and_diagnoses_of_a_problem_name_the_same_page(seen: ClusterSnapshot, page: str) -> None:
    [alert] = alerts.node_alerts(seen)
    assert page in alerts.with_runbook(alert).detail
    for found in (diagnostics.explain_cluster(seen), diagnostics.explain_node(seen, 2)):
        diagnostics.link_runbook(found)
        assert page in found.steps[-1][0], found


@pytest.mark.parametrize(
    ("seen", "page"),
    [
        (snapshot(2, 3, topic=LEADERLESS), "lost-majority.md"),
        (snapshot(2, 3, topic=LEADERLESS, heard=True), "network-partition.md"),
        (snapshot(2, topic=replace(TOPIC, partitions=(replace(PARTITION, in_sync=(1, 3)),))), "lost-disk.md"),
        (node_2_reports(damage_reports=(DamageReport(LOST, "orders", 0),)), "damaged-data.md"),
    ],
)
def test_diagnosis_of_a_partition_names_its_runbook(seen: ClusterSnapshot, page: str) -> None:
    [(topic, partition)] = seen.partitions
    found = diagnostics.explain_partition(seen, topic, partition, allow_everything)
    diagnostics.link_runbook(found)
    assert page in found.steps[-1][0], found


def test_name_of_a_queue_does_not_choose_its_page() -> None:
    [alert] = alerts.queue_alerts([monitoring_pb2.QueueActivity(declared_name="the certificate is full", paused=True)])
    assert "#stuck-queues" in alerts.with_runbook(alert).detail


@pytest.mark.parametrize("text", ["something new", "node 3 is saturated", "the certificate is full"])
def test_wording_of_a_problem_does_not_choose_its_page(text: str) -> None:
    [alert] = alerts.node_alerts(node_2_reports(damage=(text,)))
    assert alert.kind == "damaged_data"
    assert "damaged-data.md" in alerts.with_runbook(alert).detail


def test_healthy_cluster_leads_to_no_page() -> None:
    found = diagnostics.explain_cluster(snapshot())
    diagnostics.link_runbook(found)
    assert (found.level, found.steps) == (Level.HEALTHY, [])


def test_node_that_waits_with_an_empty_disk_is_not_said_to_hang() -> None:
    seen = snapshot(2)
    silent = {2: "node 2 is not in the cluster that the request names"}
    found = diagnostics.explain_node(replace(seen, survey=replace(seen.survey, silent=silent, hanging={2})), 2)
    assert [command for _, command in found.steps if command] == ["raftmq cluster repair-node 2"]
    assert PAGES[found.kind].endswith("lost-disk.md")


def test_alert_about_a_node_that_waits_with_an_empty_disk_links_to_the_runbook_for_a_lost_disk() -> None:
    seen = snapshot(2)
    silent = {2: "node 2 is not in the cluster that the request names"}
    (alert,) = alerts.node_alerts(replace(seen, survey=replace(seen.survey, silent=silent, hanging={2})))
    assert "not in this cluster" in alert.title
    assert "lost-disk.md" in str(alerts.with_runbook(alert))
