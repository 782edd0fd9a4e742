"""The endpoint, credentials and timeouts of an object store."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import field

from raftmq.common.frozen_dataclass import frozen
from raftmq.node.object_store.interface import StoreMisconfigured


@frozen
class StoreOptions:
    """How to reach a bucket. A directory uses only `timeout_s`."""

    endpoint: str = ""
    """The URL of the server. It is empty for Amazon S3."""
    region: str = "us-east-1"
    access_key_id: str = ""
    secret_access_key: str = field(default="", repr=False)
    session_token: str = field(default="", repr=False)
    cloud_credentials: bool = False
    """Whether to get credentials from the cloud's metadata or token service if there are no keys."""
    timeout_s: float = 60.0
    """How long a request may take, including its retries. A download gets this time for each further part."""
    upload_bytes_per_s: int = 0
    """The slowest upload that is waited for, or 0. An upload shows no progress, so its size extends its deadline."""
    ca_bundle: str = ""
    """The path of a PEM file with further certificate authorities to trust."""

    @classmethod
    def from_environment(cls, environment: Mapping[str, str]) -> StoreOptions:
        """Read the variables that AWS's tools use, and RAFTMQ_CLOUD_CREDENTIALS. Raises StoreMisconfigured."""

        def first(*names: str) -> str:
            return next((value for name in names if (value := environment.get(name, "").strip())), "")

        cloud = first("RAFTMQ_CLOUD_CREDENTIALS").lower()
        if cloud not in ("", "0", "false", "1", "true"):
            raise StoreMisconfigured(f"RAFTMQ_CLOUD_CREDENTIALS must be true or false, not {cloud!r}")
        return cls(
            endpoint=first("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"),
            region=first("AWS_REGION", "AWS_DEFAULT_REGION") or cls().region,
            access_key_id=first("AWS_ACCESS_KEY_ID"),
            secret_access_key=first("AWS_SECRET_ACCESS_KEY"),
            session_token=first("AWS_SESSION_TOKEN"),
            cloud_credentials=cloud in ("1", "true"),
            ca_bundle=first("AWS_CA_BUNDLE"),
        )
