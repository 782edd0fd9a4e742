"""The upstream test suites of RabbitMQ client libraries, run against real nodes.

Only amqp091-go ships its tests in its package. For the others, `AMQP_CHECKOUTS` names a folder with checkouts of pika,
py-amqp, kombu, amqplib and rabbitmq-java-client under these names. A missing suite is skipped.
"""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

import pytest

from raftmq.cli.local_cluster import LocalCluster
from tests.integration.toolchains import copy_client, fetch_jars, fetch_or_skip, run_build, tool
from tests.support.integration.amqp_suites import CHECKOUTS, checkout, passed
from tests.support.integration.kafka_suites import run

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(3_600), pytest.mark.new_nodes]

PYTHON_PACKAGES = ("pytest", "pytest-timeout", "pytest-rerunfailures", "amqp", "kombu", "twisted", "tornado", "gevent")
JAVA_CLASSES_LEFT_OUT = (
    "ConnectionOpen", "MicrometerObservationCollectorMetrics",  # know the port by heart
    "ConnectionRecovery", "TopologyRecoveryFiltering", "TopologyRecoveryRetry", "Metrics", "Policies", "UserIDHeader",
    "ClusteredTestBase",  # run rabbitmqctl
    "FunctionalTestSuite",
)  # fmt: skip
JAVA_DIFFERS = ("connectionCloseAuthFailure", "plainLogin", "aMQPlainLogin")
"""These tests expect a wrong password to be rejected, but an unsecured cluster does not check passwords."""


def port_of(cluster: LocalCluster) -> str:
    return str(cluster.config.nodes[0].amqp_port)


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """Return the command that runs pytest in a virtual environment with the suites' dependencies."""
    if CHECKOUTS not in os.environ:
        pytest.skip(f"{CHECKOUTS} names no folder with checkouts")
    place = tmp_path_factory.mktemp("suites")
    run_build([sys.executable, "-m", "venv", "venv"], place)
    fetch_or_skip([str(place / "venv/bin/pip"), "install", "--quiet", *PYTHON_PACKAGES], place)
    return [str(place / "venv/bin/python"), "-m", "pytest", "-q", "--timeout", "120", "--tb", "short"]


async def test_upstream_suite_of_py_amqp_passes(cluster: LocalCluster, python: list[str], tmp_path: Path) -> None:
    command = [*python, "-E", "rabbitmq", "t/integration/test_rmq.py", "-k", "not tls"]
    output = await run(
        command, checkout("py-amqp", tmp_path), RABBITMQ_HOST="127.0.0.1", RABBITMQ_5672_TCP=port_of(cluster)
    )
    assert passed(output) >= 10


async def test_upstream_suite_of_kombu_passes(cluster: LocalCluster, python: list[str], tmp_path: Path) -> None:
    command = [*python, "-E", "py-amqp", "t/integration/test_py_amqp.py"]
    output = await run(
        command, checkout("kombu", tmp_path), RABBITMQ_HOST="127.0.0.1", RABBITMQ_5672_TCP=port_of(cluster)
    )
    assert passed(output) >= 40


async def test_upstream_suite_of_pika_passes(cluster: LocalCluster, python: list[str], tmp_path: Path) -> None:
    place = checkout("pika", tmp_path)
    for file in (place / "tests/base/async_test_base.py", *place.glob("tests/acceptance/*.py")):
        file.write_text(file.read_text().replace("5672", port_of(cluster)))
    names = ("blocking_adapter_test", "thread_safe_connection_test", "async_adapter_tests")
    output = await run([*python, *(f"tests/acceptance/{name}.py" for name in names), "-k", "not tls"], place)
    assert passed(output) >= 300


async def test_upstream_suite_of_amqplib_passes(cluster: LocalCluster, tmp_path: Path) -> None:
    place = checkout("amqplib", tmp_path)
    fetch_or_skip([tool("npm"), "install", "--omit=dev", "--ignore-scripts", "--no-audit", "--no-fund"], place)
    command = [tool("node"), "--test", "--test-reporter=tap", "--test-timeout=120000", "test/channel_api.test.js"]
    output = await run(command, place, URL=f"amqp://127.0.0.1:{port_of(cluster)}")
    print(output[-200:])
    assert "# fail 0" in output


async def test_upstream_suite_of_amqp091_go_passes(cluster: LocalCluster, tmp_path: Path) -> None:
    go = tool("go")
    place = copy_client("amqp091-go", tmp_path)
    fetch_or_skip([go, "mod", "download"], place, GOTOOLCHAIN="local")
    command = [
        go,
        "test",
        "-tags",
        "integration",
        "github.com/rabbitmq/amqp091-go",
        "-v",
        "-count=1",
        "-run",
        "Integration",
    ]
    output = await run(
        command, place, GOTOOLCHAIN="local", AMQP_URL=f"amqp://guest:guest@127.0.0.1:{port_of(cluster)}/"
    )
    print(output.count("--- PASS"), "passed")
    assert output.count("--- PASS") >= 40


async def test_upstream_suite_of_the_rabbitmq_java_client_passes(cluster: LocalCluster, tmp_path: Path) -> None:
    """The client's own build would start RabbitMQ, so its functional tests are compiled against the released client.

    Eight of them fetch 80,000 messages one by one, which takes almost 15 minutes.
    """
    sources = checkout("rabbitmq-java-client", tmp_path) / "src/test/java"
    place = copy_client("amqp-java-suite", tmp_path)
    fetch_jars(place)
    tests = sources / "com/rabbitmq/client/test"
    for file in (tests / "TestUtils.java", *tests.glob("functional/*.java")):
        initializer = f'{{ setHost("127.0.0.1"); setPort({port_of(cluster)}); }}'
        text = file.read_text().replace("extends ConnectionFactory {", f"extends ConnectionFactory {{ {initializer}")
        file.write_text(text.replace("= new ConnectionFactory();", f"= new ConnectionFactory() {{ {initializer} }};"))
    files = [file for file in sorted(tests.glob("functional/*.java")) if file.stem not in JAVA_CLASSES_LEFT_OUT]
    run_build(
        [tool("javac"), "-nowarn", "-cp", "libs/*", "-sourcepath", str(sources), "-d", "classes", *map(str, files)],
        place,
    )
    command = [
        tool("java"), "-Dio.layer=socket", "-cp", "libs/*:classes", "org.junit.platform.console.ConsoleLauncher",
        "execute", "--disable-ansi-colors", "--details=summary", "--include-classname=.*",
        *(f"--exclude-methodname=.*{name}.*" for name in ("[rR]estart", *JAVA_DIFFERS)),
        *(f"--select-class=com.rabbitmq.client.test.functional.{file.stem}" for file in files),
    ]  # fmt: skip
    output = await run(command, place)
    print(output[-600:])
    assert int(re.findall(r"(\d+) tests successful", output)[-1]) >= 280
