"""Runs SeaweedFS on loopback, as a real S3 server for tests and chaos experiments."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from raftmq.node.object_store.options import StoreOptions
from raftmq.testing.orphan_reaper import with_reaper_mark

PORT_COUNT = 8
BUCKET = "raftmq"
KEY_ID, SECRET = "raftmq", "raftmq-test-secret"
READER_KEY_ID = "reader"
"""A key that may only read and list. Its secret is `SECRET` too."""
START_TIMEOUT_S = 120.0
NOT_INSTALLED = "SeaweedFS is not installed: run 'make seaweedfs', or set WEED to the path of its 'weed' program"


def find_weed() -> str | None:
    """Return the server's program: the one that WEED names, the one that ``make seaweedfs`` installs, or on PATH."""
    installed = Path(__file__).parents[2] / ".tools/seaweedfs/bin/weed"
    return shutil.which(os.environ.get("WEED") or installed) or shutil.which("weed")


@dataclass(frozen=True)
class SeaweedFs:
    """A running server with the bucket `BUCKET`. Stopping the process `pid` with SIGSTOP makes the store hang."""

    endpoint: str
    pid: int

    @property
    def environment(self) -> dict[str, str]:
        """The variables with which a command reaches the server. They keep any metadata look-up on loopback."""
        return {
            "AWS_ENDPOINT_URL": self.endpoint,
            "AWS_ENDPOINT_URL_S3": self.endpoint,
            "AWS_REGION": "us-east-1",
            "AWS_ACCESS_KEY_ID": KEY_ID,
            "AWS_SECRET_ACCESS_KEY": SECRET,
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_METADATA_ENDPOINT": self.endpoint,
        }

    @property
    def options(self) -> StoreOptions:
        return StoreOptions.from_environment(self.environment)


@contextmanager
def running_seaweedfs(weed: str, directory: Path, ports: Sequence[int]) -> Iterator[SeaweedFs]:
    """Run a server on `PORT_COUNT` ports, with its data and log in `directory`. Raises RuntimeError."""
    (directory / "data").mkdir(parents=True, exist_ok=True)
    rights = {KEY_ID: ["Admin", "Read", "Write", "List"], READER_KEY_ID: ["Read", "List"]}
    identities = [
        {"name": name, "credentials": [{"accessKey": name, "secretKey": SECRET}], "actions": actions}
        for name, actions in rights.items()
    ]
    (directory / "s3.json").write_text(json.dumps({"identities": identities}))
    port_options = [f"-{part}.port{kind}" for part in ("s3", "master", "volume", "filer") for kind in ("", ".grpc")]
    # By default, the server sends telemetry and listens on the machine's network address.
    command = [
        weed, "-logtostderr", "server", "-dir=data", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false",
        "-master.peers=none", "-master.volumeSizeLimitMB=1024", "-volume.max=100", "-volume.preStopSeconds=0", "-s3",
        "-s3.config=s3.json", "-s3.port.iceberg=0",
        *(f"{option}={port}" for option, port in zip(port_options, ports, strict=True)),
    ]  # fmt: skip
    # Tests store so little that one volume is enough.
    environment = {"HOME": str(directory), "AWS_EC2_METADATA_DISABLED": "true", "WEED_MASTER_VOLUME_GROWTH_COPY_1": "1"}
    with (
        (directory / "log").open("ab") as log,
        subprocess.Popen(command, cwd=directory, env=with_reaper_mark(environment), stdout=log, stderr=log) as process,  # noqa: S603
    ):
        try:
            server = SeaweedFs(f"http://127.0.0.1:{ports[0]}", process.pid)
            until = time.monotonic() + START_TIMEOUT_S
            while not _accepts_writes(server):
                if process.poll() is not None or time.monotonic() > until:
                    raise RuntimeError(f"SeaweedFS did not start: see {directory / 'log'}")
                time.sleep(0.1)
            yield server
        finally:
            process.kill()


def _accepts_writes(server: SeaweedFs) -> bool:
    """Try two writes. The first makes SeaweedFS create the bucket, and later ones wait until it has run for 15 s."""
    from obstore.exceptions import BaseError
    from obstore.store import S3Store

    store = S3Store(
        BUCKET,
        endpoint=server.endpoint,
        access_key_id=KEY_ID,
        secret_access_key=SECRET,
        client_options={"allow_http": True, "timeout": "5s"},
        retry_config={"max_retries": 0},
    )
    try:
        for _ in range(2):
            store.put("ready", b"ready")
        store.delete("ready")
    except BaseError, OSError:
        return False
    return True
