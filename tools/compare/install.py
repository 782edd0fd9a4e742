"""Installs the other brokers and their tools into ``.tools/compare`` when they are first needed.

Kafka and the Java tools need Maven, NATS needs Go, and RabbitMQ needs micromamba.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

ROOT = Path(__file__).parent.parent.parent
FOLDER = ROOT / ".tools/compare"
KAFKA_VERSION = "4.4.0"
NATS_VERSION = "2.15.3"
RABBITMQ_VERSION = "4.2"
PERF_TEST_VERSION = "2.22.1"

_POM = """<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion><groupId>compare</groupId><artifactId>compare</artifactId><version>1</version>
  <dependencies>
    <dependency>
      <groupId>{group}</groupId><artifactId>{artifact}</artifactId><version>{version}</version>
      <exclusions>
        <exclusion><groupId>org.apache.logging.log4j</groupId><artifactId>log4j-slf4j-impl</artifactId></exclusion>
      </exclusions>
    </dependency>
    <dependency><groupId>org.slf4j</groupId><artifactId>slf4j-simple</artifactId><version>1.7.36</version></dependency>
  </dependencies>
</project>
"""


def kafka() -> Path:
    """Return the folder with the broker's jars."""
    return _jars("org.apache.kafka", "kafka_2.13", KAFKA_VERSION)


def kafka_tools() -> Path:
    return _jars("org.apache.kafka", "kafka-tools", KAFKA_VERSION)


def perf_test() -> Path:
    return _jars("com.rabbitmq", "perf-test", PERF_TEST_VERSION)


def nats() -> Path:
    """Return the server's executable."""
    module = f"github.com/nats-io/nats-server/v2@v{NATS_VERSION}"
    return _installed(f"nats-{NATS_VERSION}", lambda to: _run("go", "install", module, GOBIN=str(to))) / "nats-server"


def rabbitmq() -> Path:
    """Return the prefix of the installation, which includes Erlang."""
    options = "--yes", "--quiet", "--override-channels", "--channel", "conda-forge"
    package = f"rabbitmq-server={RABBITMQ_VERSION}"
    return _installed(
        f"rabbitmq-{RABBITMQ_VERSION}", lambda to: _run("micromamba", "create", *options, "-p", to, package)
    )


def build_language_clients() -> None:
    """Build the benchmarks of raftmq's Go and TypeScript clients from this checkout."""
    _run("go", "-C", ROOT / "clients/go", "build", "-o", "build/", "./cmd/benchmark")
    _run("npm", "--prefix", ROOT / "clients/typescript", "ci", "--silent", "--ignore-scripts")
    _run("npm", "--prefix", ROOT / "clients/typescript", "run", "--silent", "build")


def _jars(group: str, artifact: str, version: str) -> Path:
    def download(folder: Path) -> None:
        folder.mkdir()
        pom = folder / "pom.xml"
        pom.write_text(_POM.format(group=group, artifact=artifact, version=version))
        goal = "dependency:copy-dependencies", "-DincludeScope=runtime", f"-DoutputDirectory={folder}"
        _run("mvn", "--quiet", "--batch-mode", "--file", pom, *goal)

    return _installed(f"{artifact}-{version}", download)


def _installed(name: str, install: Callable[[Path], None]) -> Path:
    folder = FOLDER / name
    if not (folder / ".complete").exists():
        print(f"Installing {name} into {FOLDER}.", file=sys.stderr)
        shutil.rmtree(folder, ignore_errors=True)
        FOLDER.mkdir(parents=True, exist_ok=True)
        install(folder)
        (folder / ".complete").touch()
    return folder


def _run(program: str, *arguments: str | Path, **environment: str) -> None:
    if shutil.which(program) is None:
        sys.exit(f"This comparison needs {program}, which is not on PATH.")
    subprocess.run([program, *arguments], env=os.environ | environment, check=True)  # noqa: S603  the arguments are ours
