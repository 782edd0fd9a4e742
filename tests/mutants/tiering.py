"""Bugs of tiered storage."""

from __future__ import annotations

from raftmq.core.records.manifest import Manifest
from raftmq.node.backup import restore_writer
from raftmq.node.queues.preloader import Preloader
from raftmq.node.tiering.bucket import Bucket
from tests.mutants.table import Patch, mutant, rewrite

AREA = "tiering"
TOPIC = "tests/node/tiering/test_tiered_topic.py"
QUEUE = "tests/node/tiering/test_tiered_queue.py"
DELETION = "tests/node/tiering/test_deletion.py"


@mutant(AREA, TOPIC, "test_tiering_evicts_nothing_while_uploads_fail")
def upload_is_not_read_back(patch: Patch) -> None:
    """A segment is listed as soon as its PUT is acknowledged, although the store may have lost it."""
    rewrite(patch, Bucket, "put", "await self._store.get(key, 0, len(content))", "content")


@mutant(AREA, DELETION, "test_tiered_storage_cleanup_keeps_an_upload_that_is_not_in_the_manifest_yet")
def sweep_deletes_pending_uploads(patch: Patch) -> None:
    """A sweep deletes every unlisted object, even one that the manifest is about to list."""
    rewrite(patch, Manifest, "is_garbage", "first_index < self.end(raft_start) and ", "")


@mutant(AREA, QUEUE, "test_tiered_messages_are_loaded_from_a_slow_store_before_they_are_leased")
def queue_leases_before_loading(patch: Patch) -> None:
    """A queue leases records that are only in the object store."""
    patch.setattr(Preloader, "grantable_count", lambda self, state, granting, count, arriving, run_max: count)


@mutant(
    AREA, DELETION, "test_backup_includes_tiered_records_and_the_restored_cluster_leaves_the_originals_objects_alone"
)
def restore_keeps_the_manifest(patch: Patch) -> None:
    """A restored partition still lists the objects of the cluster that was backed up."""
    patch.setattr(restore_writer, "reset_tiering_manifest", lambda log, machine, raft_start: None)
