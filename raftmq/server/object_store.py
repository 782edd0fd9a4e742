"""Opens the object store that cluster.yml names for tiered storage."""

from __future__ import annotations

import os
from dataclasses import replace

from raftmq.config.default_paths import ConfigError
from raftmq.config.models import TieredStorage
from raftmq.node.object_store.interface import ObjectStore, ObjectStoreError
from raftmq.node.object_store.opening import open_store
from raftmq.node.object_store.options import StoreOptions


def open_tiered_store(section: TieredStorage | None) -> ObjectStore | None:
    """Raises ConfigError. No request is sent, so a store that is down does not keep a node from starting."""
    if section is None:
        return None
    try:
        given = StoreOptions.from_environment(os.environ)
        options = replace(
            given,
            endpoint=section.endpoint or given.endpoint,
            region=section.region or given.region,
            cloud_credentials=section.cloud_credentials or given.cloud_credentials,
            timeout_s=section.request_timeout_ms / 1000,
        )
        return open_store(section.url, options)
    except ObjectStoreError as error:
        raise ConfigError("the configuration", [f"tiered_storage: {error}"]) from error
