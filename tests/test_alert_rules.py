"""The Prometheus alert rules, evaluated by promtool on series with one sample a minute."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

PROMTOOL = shutil.which(Path(__file__).parents[1] / ".tools/prometheus/usr/bin/promtool") or shutil.which("promtool")
pytestmark = [
    pytest.mark.extended,
    pytest.mark.skipif(not PROMTOOL, reason="promtool is not installed: 'make promtool' installs it"),
]

RULES = Path(__file__).parents[1] / "deploy/prometheus/alerts.yml"
NODE = 'job="raftmq", instance="a"'
ERRORS = f'raftmq_calls_total{{{NODE}, method="Fetch", reason="DATA_LOSS"}}'
BOOTS = f"raftmq_node_boot_count{{{NODE}}}"
FENCED = f'raftmq_cluster_nodes{{{NODE}, state="fenced"}}'
UP = f"up{{{NODE}}}"
BACKUP = 'up{job="raftmq-backup", instance="b"}'


@pytest.mark.parametrize(
    ("series", "alert"),
    [
        pytest.param({ERRORS: "_x18 1x2"}, "RaftmqInternalErrors", id="first error"),
        pytest.param({ERRORS: "1x18 2x2"}, "RaftmqInternalErrors", id="second error"),
        pytest.param({ERRORS: "1x16 stale 1x2", BOOTS: "1x16 2x3"}, "RaftmqInternalErrors", id="error after a restart"),
        pytest.param({ERRORS: "1x20", BOOTS: "1x20", UP: "1x20", BACKUP: "1x20", FENCED: "0x20"}, "", id="old error"),
        pytest.param({UP: "1x20", FENCED: "0x10 1x10"}, "RaftmqNodeMissing", id="missing pod"),
        pytest.param({UP: "0x20", FENCED: "0x10 1x10"}, "RaftmqNodeDown", id="unreachable pod"),
        pytest.param({UP: "1x10 stale"}, "RaftmqClusterMissing", id="no pod"),
        pytest.param({UP: "1x20", BACKUP: "1x10 stale"}, "RaftmqBackupDown", id="missing backup"),
        pytest.param({UP: "1x20"}, "", id="no backup"),
    ],
)
def test_only_the_expected_alert_fires_after_twenty_minutes(tmp_path: Path, series: dict[str, str], alert: str) -> None:
    samples = [{"labels": f'{{alertname="{alert}"}}', "value": 1}] if alert else []
    check = {"expr": 'count by (alertname) (ALERTS{alertstate="firing"})', "eval_time": "20m", "exp_samples": samples}
    inputs = [{"series": name, "values": values} for name, values in series.items()]
    test = {"interval": "1m", "input_series": inputs, "promql_expr_test": [check]}
    (file := tmp_path / "test.yml").write_text(yaml.safe_dump({"rule_files": [str(RULES)], "tests": [test]}))
    done = subprocess.run([PROMTOOL, "test", "rules", file], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
