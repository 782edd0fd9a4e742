"""``raftmq config check``: findings with their lines."""

from __future__ import annotations

import re
from pathlib import Path
from textwrap import dedent

import pytest

from raftmq.config import parse
from raftmq.config.template import Layout, render
from raftmq.config.validation import Severity, check
from tests.cli.conftest import ROOT, Command

THREE = """\
cluster: c
insecure: true
nodes:
  - &node {id: 1, host: 192.0.2.1, client_port: 9401, peer_port: 9501, http_port: 9601, data: /srv/raftmq}
  - {<<: *node, id: 2, host: 192.0.2.2}
  - {<<: *node, id: 3, host: 192.0.2.3}
"""


def found(tmp_path: Path, text: str) -> list[tuple[int | None, str, str]]:
    """Return the line, key and text of each finding, except the one about missing certificates."""
    (tmp_path / "c.yml").write_text(text)
    _, findings = check(tmp_path / "c.yml")
    return [
        (finding.line, finding.key, finding.text)
        for finding in findings
        if not finding.text.startswith("anyone who can reach")
    ]


@pytest.mark.parametrize(
    ("old", "new", "line", "key", "expected_text"),
    [
        ("id: 2", "id: 1", 5, "nodes[1].id", "already used"),
        ("host: 192.0.2.3", "hots: 192.0.2.3", 6, "nodes[2].hots", "did you mean 'host'"),
        ("client_port: 9401", "client_port: 0", 4, "nodes[0].client_port", "greater than"),
        ("http_port: 9601, ", "", 4, "nodes[0].http_port", "required"),
        ("cluster: c", "cluster: [c", 2, "", "expected ','"),
        ("cluster: c", "cluster: c\na.b: 1", 2, "a.b", "unknown key"),
        ("cluster: c", "cluster: c\ntimeouts:\n  session_timeout_ms: 5", 3, "timeouts.session_timeout_ms", "twice"),
    ],
)
def test_config_check_reports_errors_with_their_line(
    tmp_path: Path, old: str, new: str, line: int, key: str, expected_text: str
) -> None:
    findings = found(tmp_path, THREE.replace(old, new, 1))
    assert any(one[:2] == (line, key) and expected_text in one[2] for one in findings), findings


@pytest.mark.parametrize("text", ["", "- 1", "7"])
def test_config_check_reports_a_non_mapping_file_without_a_line(tmp_path: Path, text: str) -> None:
    ((line, key, finding_text),) = found(tmp_path, text)
    assert (line, key, "a mapping with the keys 'cluster' and 'nodes'" in finding_text) == (None, "", True)


def test_config_check_passes_generated_and_repository_files(tmp_path: Path) -> None:
    assert found(tmp_path, render(Layout("x", ["127.0.0.1"] * 3))) == []
    assert found(tmp_path, render(Layout("x", ["a", "b", "c"], data="/var/lib/raftmq"))) == []
    assert found(tmp_path, THREE) == []
    assert check(ROOT / "cluster.yml")[1] == []


def test_cluster_yml_in_the_deployment_guide_passes_config_check(tmp_path: Path) -> None:
    page = (ROOT / "docs" / "operate/deploying.md").read_text()
    (hosts,) = (dedent(block) for block in re.findall(r"^ *cluster: .*?(?=\n *```|\n---)", page, re.DOTALL | re.M))
    assert found(tmp_path, hosts) == []
    layout = Layout("production", ["10.0.1.11", "10.0.2.12", "10.0.3.13"], data="/var/lib/raftmq", tls=True)
    shown = parse(hosts)
    written = parse(render(layout))
    assert (shown.nodes, shown.console) == (written.nodes, written.console), "what 'raftmq init' makes"


@pytest.mark.parametrize(
    ("old", "new", "line", "key", "expected_text"),
    [
        ("  - {<<: *node, id: 3, host: 192.0.2.3}\n", "", 3, "nodes", "with two nodes"),
        ("id: 3, host: 192.0.2.3}", "id: 3, host: c}\n  - {<<: *node, id: 4, host: d}", 3, "nodes", "four nodes"),
        ("host: 192.0.2.2", "host: 127.0.0.1, bind: '::'", 5, "nodes[1].host", "is a loopback address"),
        ("host: 192.0.2.2", "host: 127.0.0.1", 5, "nodes[1].host", "clients would connect to 127.0.0.1:9401"),
        ("192.0.2.3", "127.0.0.1, advertised_client_host: b", 6, "nodes[2].host", "connect to 127.0.0.1"),
        ("host: 192.0.2.3", "host: 192.0.2.3, advertised_client_host: 192.0.2.1", 6, "nodes[2].advertised_client_host",
         "for node 1, too"),
        ("2, host: 192.0.2.2", "2, client_port: 1, peer_port: 2, http_port: 3, data: /a", 4, "nodes[1].host",
         "same machine as node 1"),
        ("2, host: 192.0.2.2", "2, client_port: 1, peer_port: 2, http_port: 3, data: /srv/raftmq/2", 5, "nodes[1].data",
         "directory of node 1"),
        ("id: 2", "id: 2, rack: b", 4, "nodes[0]", "has no 'rack'"),
        ("9501", "40000", 4, "nodes[0].peer_port", "ephemeral"),
        ("9601", "9601, kafka_port: 40000", 4, "nodes[0].kafka_port", "ephemeral"),
        ("/srv", "/tmp", 4, "nodes[0].data", "is cleared"),
        ("id: 3", "id: 3, peer_overrides: {1: 'proxy:9501'}", 6, "nodes[2].peer_overrides.1", "for a proxy"),
        ("c\n", "c\ndefaults: {replication_factor: 1}\n", 2, "defaults.replication_factor", "one copy"),
        ("c\n", "c\ndefaults: {replication_factor: 2}\n", 2, "defaults.replication_factor", "all 2 replicas"),
        ("c\n", "c\ndefaults:\n  min_in_sync_replicas: 3\n", 3, "defaults.min_in_sync_replicas", "all 3 replicas"),
        ("c\n", "c\ntimeouts: {produce_timeout_ms: 2500}\n", 2, "timeouts.produce_timeout_ms", "election"),
        ("c\n", "c\ntimeouts: {replica_lag_max_ms: 30000}\n", 2, "timeouts.replica_lag_max_ms", "gives up"),
        ("c\n", "c\ntimeouts: {replica_lag_max_ms: 150}\n", 2, "timeouts.replica_lag_max_ms", "two heartbeats"),
        ("c\n", "c\ntimeouts: {offsets_retention_ms: 86400000}\n", 2, "timeouts.offsets_retention_ms", "weekend"),
        ("c\n", "c\ntimeouts: {shutdown_timeout_ms: 60000}\n", 2, "timeouts.shutdown_timeout_ms", "TimeoutStopSec"),
        ("c\n", "c\ntimeouts: {election_timeout_ms: 20000, session_timeout_ms: 40000, produce_timeout_ms: 60000}\n", 2,
         "timeouts.election_timeout_ms", "up to 40000 ms"),
        ("c\n", "c\nlimits: {memory_bytes: 100000000}\n", 2, "limits.memory_bytes", "together"),
        ("c\n", "c\nlimits: {free_space_percent: 0}\n", 2, "limits.free_space_percent", "until its disk is full"),
    ],
)  # fmt: skip
def test_config_check_warns_about_risky_settings(
    tmp_path: Path, old: str, new: str, line: int, key: str, expected_text: str
) -> None:
    assert old in THREE
    findings = found(tmp_path, THREE.replace(old, new, 1))
    assert any(one[:2] == (line, key) and expected_text in one[2] for one in findings), findings


def test_config_check_warns_if_one_rack_has_most_voters(tmp_path: Path) -> None:
    text = THREE.replace("id: 1,", "id: 1, rack: a,").replace("id: 3,", "id: 3, rack: b,")
    ((line, key, finding_text),) = found(tmp_path, text)
    assert (line, key, "2 of the 3 nodes" in finding_text) == (4, "nodes[0].rack", True)


def test_config_check_warns_about_insecure_on_a_loopback_cluster(tmp_path: Path) -> None:
    (tmp_path / "c.yml").write_text(render(Layout("x", ["127.0.0.1"])).replace("# insecure", "insecure"))
    (finding,) = check(tmp_path / "c.yml")[1]
    assert (finding.severity, finding.key) == (Severity.WARNING, "insecure")


async def test_config_check_exit_code_shows_whether_the_file_is_usable(raftmq_command: Command, tmp_path: Path) -> None:
    (tmp_path / "cluster.yml").write_text(THREE)
    good = await raftmq_command("config", "check")
    assert (good.code, good.err) == (0, "")
    assert good.out.startswith("cluster.yml:2: warning: insecure: anyone who can reach")
    assert good.out.endswith("cluster.yml can be used: 3 nodes, with 1 warning\n")
    (tmp_path / "bad.yml").write_text(THREE.replace("id: 2", "id: 1"))
    bad = await raftmq_command("config", "check", "bad.yml", "--json")
    assert (bad.code, bad.document["usable"]) == (2, False)
    text = "1 is already used by another node"
    assert bad.document["findings"] == [{"severity": "error", "line": 5, "key": "nodes[1].id", "text": text}]
    down = await raftmq_command("config", "check", RAFTMQ_CONFIG="away.yml")
    assert (down.code, "away.yml cannot be used:" in down.err) == (2, True)
