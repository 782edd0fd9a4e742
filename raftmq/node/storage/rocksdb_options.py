"""The RocksDB options. The values were chosen by measurement, and each has its reason beside it."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from pathlib import Path

from rocksdict import (
    BlockBasedOptions,
    BottommostLevelCompaction,
    Cache,
    CompactOptions,
    DBRecoveryMode,
    Options,
    WriteOptions,
)

from raftmq.common.frozen_dataclass import frozen
from raftmq.node.storage import file_descriptors
from raftmq.node.storage.keys import Family

MIB = 1 << 20
_PRESET = Path(__file__).parent / "rocksdb"
"""An options file for what the binding cannot set: RocksDB tracks the names and sizes of synced write-ahead logs, and
verifies them at every open. Without that, the content of one of several logs, including votes, could be lost unnoticed.
"""


@frozen
class Tuning:
    """RocksDB's sizes, in bytes. Tests make them small, and nothing else should change them."""

    data_memtable: int = 64 * MIB
    """Memtable size of ``log`` and ``payload``. Larger ones were not faster and made a restart slower."""
    data_memtables: int = 4
    """Number of such memtables. There are several so that a slow flush does not stall writes."""
    small_memtable: int = 16 * MIB
    block_cache: int = 32 * MIB
    """Block cache size per family. This is RocksDB's default."""
    wal_total: int = 256 * MIB
    """Maximum total size of the write-ahead logs. Without it, small column families, whose memtables never fill, would
    pin every log, and a restart after a crash would then replay gigabytes."""
    blob_from: int = 1024
    """Until the disk has segment files, payloads above this size go to blob files, which compactions do not rewrite."""
    table_file: int = 64 * MIB
    """Size of the table files of the families other than ``log`` and ``payload``."""

    @property
    def max_compaction_bytes(self) -> int:
        """The most that one compaction of those families writes before it frees its input, unless it is far behind. A
        file overlaps about ten of the next level."""
        return 12 * self.table_file

    @property
    def wal_allocation_bytes(self) -> int:
        """What RocksDB allocates in advance for a new write-ahead log: the largest memtable and a tenth. If less is
        free, ext4 gives it all that there is."""
        return 2 * self.data_memtable * 11 // 10

    @property
    def checkpoint_bytes(self) -> int:
        """The most that may be written between two checkpoints (``checkpointer``)."""
        return self.data_memtable * 3 // 4

    @classmethod
    def for_capacity(cls, capacity: int, memory: int = sys.maxsize) -> Tuning:
        """Return the tuning for a file system of `capacity` bytes. Below 4 GiB, memtables and write-ahead logs are
        smaller, because they would otherwise take most of it and leave no space for deleting. Below 32 GiB,
        table files are smaller, so that a compaction needs less than a fortieth of the disk. With less than 2 GiB of
        `memory`, caches and memtables are smaller too."""
        full = cls()
        return cls(
            data_memtable=min(full.data_memtable, max(MIB, min(capacity // 64, memory // 32))),
            small_memtable=min(full.small_memtable, max(MIB, min(capacity // 256, memory // 64))),
            block_cache=min(full.block_cache, max(MIB, memory // 64)),
            wal_total=min(full.wal_total, max(4 * MIB, capacity // 16)),
            table_file=min(full.table_file, max(MIB // 2, capacity // 512)),
        )


def database_options(tuning: Tuning, *, create: bool, whole: bool = False) -> Options:
    """Return the database-wide options. With `whole`, a write-ahead log that ends in a partial record is rejected."""
    options, _ = Options.load_latest(str(_PRESET))
    if whole:
        options.set_wal_recovery_mode(DBRecoveryMode.absolute_consistency())
    options.create_if_missing(create)
    options.create_missing_column_families(create)
    options.set_max_total_wal_size(tuning.wal_total)
    # By default no file is ever closed again, and there are some 15 to 30 for each GB. RocksDB deducts ten for itself.
    options.set_max_open_files(file_descriptors.rocksdb_file_limit(file_descriptors.limit()) + 10)
    # This is RocksDB's info log, not the write-ahead log.
    options.set_keep_log_file_num(4)
    options.set_max_log_file_size(8 * MIB)
    return options


def family_options(tuning: Tuning, caches: Mapping[Family, Cache]) -> dict[str, Options]:
    """Return the options of each column family. Every open must name all of them."""
    return {family.value: _options_for_family(family, tuning, caches[family]) for family in Family}


def _options_for_family(family: Family, tuning: Tuning, cache: Cache) -> Options:
    options = Options(raw_mode=True)
    table = BlockBasedOptions()
    table.set_block_cache(cache)
    options.set_block_based_table_factory(table)
    if family not in (Family.LOG, Family.PAYLOAD):
        options.set_write_buffer_size(tuning.small_memtable)
        options.set_target_file_size_base(tuning.table_file)
        options.set_max_compaction_bytes(tuning.max_compaction_bytes)
        # Each flush of `held` spans its whole key range, so a compaction of level 0 rewrites all of the next level.
        options.set_max_bytes_for_level_base(4 * max(tuning.table_file, tuning.small_memtable))
        return options
    options.set_write_buffer_size(tuning.data_memtable)
    options.set_max_write_buffer_number(tuning.data_memtables)
    if family is Family.PAYLOAD:
        # Only this family uses blob files, because even a key scan reads their values, and `log` must be cheap to scan.
        options.set_enable_blob_files(True)
        options.set_min_blob_size(tuning.blob_from)
        options.set_enable_blob_gc(True)
        # RocksDB would copy the oldest files whether or not they hold garbage. Only `Database.compact` raises this.
        options.set_blob_gc_age_cutoff(0.0)
    return options


def segmented_payload_options(tuning: Tuning) -> dict[str, str]:
    """Return the options of ``payload`` that change once a disk has segment files.

    Only short tails still reach RocksDB's files, and each would keep a whole blob file. Checkpoints flush the memtable,
    so it gets room for what arrives during one. ``Database.collect_blob_garbage`` may still write blob files. They get
    the size of the old ones, because RocksDB selects files by count, and frees only whole ones.
    """
    return {
        "enable_blob_files": "false",
        "blob_file_size": str(tuning.data_memtable),
        "write_buffer_size": str(2 * tuning.data_memtable),
        "max_write_buffer_number": str(max(2, tuning.data_memtables // 2)),
    }


def forced_compaction_options() -> CompactOptions:
    """Return compaction options that also rewrite RocksDB's lowest level. Only then are values moved out of old blob
    files."""
    options = CompactOptions()
    options.set_bottommost_level_compaction(BottommostLevelCompaction.force())
    return options


def write_options() -> WriteOptions:
    """Return the write options. They never set ``sync``, which would hold the GIL for the whole fsync. A stall raises
    an error instead of waiting with the GIL held."""
    options = WriteOptions()
    options.sync = False
    options.no_slowdown = True
    return options
