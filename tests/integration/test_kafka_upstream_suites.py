"""The upstream tests of franz-go and kafka-python, and Kafka's console tools, run against real nodes. Each needs its
toolchain or a checkout, and is skipped without it."""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path

import pytest

from raftmq.cli.local_cluster import LocalCluster
from tests.integration.toolchains import copy_client, fetch_or_skip, tool
from tests.support.integration.kafka_suites import run

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(1_800)]

FRANZ_GO = "github.com/twmb/franz-go"
CHECKOUT = "KAFKA_PYTHON_CHECKOUT"
"""Names a checkout of kafka-python's repository: the package comes without these tests."""
NOT_OFFERED = (
    "acls",  # rules are raftmq's own
    "elect_leaders", "reassignments", "replica_log_dirs", "metadata_quorum", "topic_partitions", "config_resources",
)  # fmt: skip
"""Parts of the names of tests that want what is not offered."""
NOT_MEANT = (
    "create_partitions",  # wants a node 0
    "transactional_producer_offsets",  # wants a leader's epoch 0, where the first one is 1
    "version_infer",  # wants Kafka's own version, which it knows by all that is offered
    "times_errors",  # wants every answer within half a second
)


def addresses(cluster: LocalCluster) -> list[str]:
    return [f"127.0.0.1:{node.kafka_port}" for node in cluster.config.nodes]


async def test_kafka_console_tools_run_without_failures(cluster: LocalCluster, tmp_path: Path) -> None:
    maven = [tool("mvn"), "--quiet", "--batch-mode"]
    place = copy_client("kafka-tools", tmp_path)
    fetch_or_skip([*maven, "compile", "exec:java", "-Dexec.skip"], place)
    arguments = f"-Dexec.args={addresses(cluster)[0]} tools"
    output = await run([*maven, "--offline", "exec:java", arguments], place)
    assert '"failed": 0' in output


async def raise_delivery_limit(go: str, place: Path) -> None:
    """Use a copy of franz-go whose share groups deliver a record up to 25 times.

    Its suite expects every record to be accepted, but has so many consumers release records and close that one
    often reaches the default limit of five. A share group then drops it, as Kafka specifies.
    """
    source = await run([go, "list", "-m", "-f", "{{.Dir}}", FRANZ_GO], place, GOTOOLCHAIN="local")
    copy = shutil.copytree(source.strip(), place / "patched")
    await run(["chmod", "-R", "u+w", str(copy)], place)  # Go's cache is read-only
    file = copy / "pkg/kgo/share_test.go"
    lock = '"share.record.lock.duration.ms", "15000",'
    assert lock in file.read_text()
    file.write_text(file.read_text().replace(lock, f'{lock} "share.delivery.count.limit", "25",', 1))
    await run([go, "mod", "edit", "-replace", f"{FRANZ_GO}=./patched"], place, GOTOOLCHAIN="local")


async def test_upstream_suite_of_franz_go_passes(cluster: LocalCluster, tmp_path: Path) -> None:
    """Group members join and leave along chains of topics, and each record must arrive once and in order, with and
    without transactions."""
    go = tool("go")
    place = copy_client("franz-go", tmp_path)
    fetch_or_skip([go, "mod", "download"], place, GOTOOLCHAIN="local")
    await raise_delivery_limit(go, place)
    output = await run(
        [
            go, "test", f"{FRANZ_GO}/pkg/kgo", "-trimpath", "-v", "-count=1", "-timeout", "15m", "-parallel", "1",
            "-run", "^(TestGroupETL|TestGroupSimple|TestShareGroup(ETL|AckOnClose|OffsetsAdmin)|TestTxnEtl)$",
        ],
        place,
        GOTOOLCHAIN="local",
        KGO_SEEDS=",".join(addresses(cluster)),
        KGO_TEST_RF="3",
        KGO_TEST_RECORDS="2000",
        KGO_TEST_MAX_TOPIC_PARTS="3",
        KGO_LOG_LEVEL="none",
    )  # fmt: skip
    assert "--- PASS: TestGroupETL" in output
    assert "--- PASS: TestTxnEtl" in output
    assert "--- PASS: TestShareGroupETL" in output


async def test_upstream_suite_of_kafka_python_passes(cluster: LocalCluster, tmp_path: Path) -> None:
    checkout = os.environ.get(CHECKOUT, "")
    if not (Path(checkout) / "test" / "integration").is_dir() or not checkout:
        pytest.skip(f"{CHECKOUT} names no checkout of kafka-python's repository")
    modules = [f"test/integration/test_{part}_integration.py" for part in ("consumer", "producer", "admin")]
    left_out = " or ".join((*NOT_OFFERED, *NOT_MEANT))
    output = await run(
        [sys.executable, "-m", "pytest", "--timeout=120", *modules, "-k", f"not ({left_out})"],
        Path(checkout),
        KAFKA_URI=f"kafka://{addresses(cluster)[0]}",
        KAFKA_VERSION="4.1",
        KAFKA_ROOT=str(tmp_path),
        PYTHONPATH=checkout,
    )
    assert " passed" in output
