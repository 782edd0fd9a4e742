"""Third-party SQS code against real nodes: the tests of moto and kombu, Celery, and the SDK for JavaScript.

moto ships its tests in its source package. For kombu's, `AMQP_CHECKOUTS` names a folder with a checkout.
"""

from __future__ import annotations

import json
import shutil
import sys
from pathlib import Path

import pytest

from raftmq.cli.local_cluster import LocalCluster
from tests.integration.toolchains import CLIENTS, copy_client, fetch_or_skip, tool
from tests.support.integration.amqp_clients import kill_first, told
from tests.support.integration.amqp_suites import checkout, passed
from tests.support.integration.kafka_suites import run

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(1_800)]

MOTO = "moto==5.2.7"
MOTO_ELSEWHERE = (
    "multiple_region", "get_queue_with_prefix", "error_not_exists", "from_unknown_url", "list_queue_tags_errors",
    "tag_unknown_queue",
)  # fmt: skip
"""These name other hosts, or know moto's port by heart."""
MOTO_DIFFERS = (
    "permissions", "permission_errors", "create_queue_kms", "raises_purge_in_progress",  # not offered
    "visibility_on_old_message",  # a handle of a lease that has ended hides nothing
    "with_different_attributes_fail", "message_retention_period", "more_than_15_minutes",  # send what SQS refuses, too
    "message_with_invalid_attributes",  # expects an error for an accented name, which the real SQS accepts
)  # fmt: skip
PYTEST = (sys.executable, "-m", "pytest", "-q", "--tb", "short", "--reruns", "3")
"""Some tests sleep for just as long as they think is enough."""


def endpoint(cluster: LocalCluster, node: int = 1) -> str:
    return f"http://127.0.0.1:{cluster.config.nodes[node - 1].sqs_port}"


def aws_environment(cluster: LocalCluster) -> dict[str, str]:
    """Return the environment that directs an AWS SDK to the first node for every service."""
    return {
        "AWS_ENDPOINT_URL": endpoint(cluster), "AWS_EC2_METADATA_DISABLED": "true", "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_ACCESS_KEY_ID": "any", "AWS_SECRET_ACCESS_KEY": "any",
    }  # fmt: skip


def installed(directory: Path, *packages: str) -> str:
    fetch_or_skip([sys.executable, "-m", "pip", "install", "--quiet", "--target", "packages", *packages], directory)
    return str(directory / "packages")


async def test_upstream_sqs_suite_of_moto_passes(cluster: LocalCluster, tmp_path: Path) -> None:
    packages = installed(tmp_path, MOTO, "freezegun", "pytest-rerunfailures")
    fetch_or_skip(
        [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--no-binary", "moto", MOTO], tmp_path
    )
    source = MOTO.replace("==", "-")
    await run(
        [
            tool("tar"),
            "xf",
            f"{source}.tar.gz",
            f"{source}/tests/__init__.py",
            f"{source}/tests/test_sqs",
        ],
        tmp_path,
    )
    shutil.copy(CLIENTS / "sqs-moto" / "in_place_of_conftest.py", tmp_path / source / "tests" / "conftest.py")
    files = (
        "tests/test_sqs/test_sqs.py",
        "tests/test_sqs/test_sqs_message_attributes.py",
    )
    output = await run(
        [*PYTEST, *files, "-k", f"not ({' or '.join((*MOTO_ELSEWHERE, *MOTO_DIFFERS))})"], tmp_path / source,
        PYTHONPATH=packages, TEST_SERVER_MODE="true", TEST_SERVER_MODE_ENDPOINT=endpoint(cluster),
        MOTO_CALL_RESET_API="false", **aws_environment(cluster),
    )  # fmt: skip
    assert passed(output) >= 130


async def test_upstream_sqs_suite_of_kombu_passes(cluster: LocalCluster, tmp_path: Path) -> None:
    """The tests that connect to a closed port are left out."""
    place = checkout("kombu", tmp_path)
    output = await run(
        [*PYTEST, "-E", "sqs", "t/integration/test_sqs.py", "-k", "not test_failed"], place,
        PYTHONPATH=installed(tmp_path, "pycurl", "pytest-rerunfailures"), SQS_HOST="127.0.0.1",
        SQS_PORT=str(cluster.config.nodes[0].sqs_port), **aws_environment(cluster),
    )  # fmt: skip
    assert passed(output) >= 17


async def test_celery_returns_task_results_over_sqs(cluster: LocalCluster, tmp_path: Path) -> None:
    settings = {
        "result_backend": f"file://{tmp_path}", "worker_enable_remote_control": False,
        "broker_transport_options": {"region": "us-east-1", "is_secure": False},
    }  # fmt: skip
    report = await told(
        [sys.executable, "check.py", "results"], copy_client("celery-app", tmp_path), SETTINGS=json.dumps(settings),
        BROKER=endpoint(cluster).replace("http://", "sqs://any:any@"), PYTHONPATH=installed(tmp_path, "pycurl"),
        **aws_environment(cluster),
    )  # fmt: skip
    assert report == {"sum": 5, "retries": 2, "group": [0, 2, 4, 6, 8]}


async def test_javascript_sqs_sdk_keeps_fifo_order_when_the_leader_is_killed(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    place = copy_client("sqs-js", tmp_path)
    fetch_or_skip([tool("npm"), "install", "--silent"], place)
    command = [tool("node"), "check.mjs", endpoint(cluster), endpoint(cluster, 2), kill_first(cluster)]
    report = await told(command, place, **aws_environment(cluster))
    assert cluster.running == cluster.nodes[1:]
    assert report == {"groups": [list(range(group, 300, 2)) for group in (0, 1)], "error": "QueueDoesNotExist"}
