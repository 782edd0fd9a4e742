"""The sizes of segment files and their parts."""

from __future__ import annotations

from raftmq.common.frozen_dataclass import frozen

KIB = 1 << 10
MIB = 1 << 20


@frozen
class SegmentSizes:
    """Sizes in bytes. They are no part of the format."""

    page_bytes: int = 4 * KIB
    block_bytes: int = 128 * KIB
    """A read begins at a block, and the index has one record for each."""
    move_bytes_min: int = 128 * KIB
    """A shorter tail stays in the database, so that a quiet partition needs neither a file nor a sync of its own."""
    move_bytes_max: int = 8 * MIB
    move_entries_max: int = 4096
    """These two bound the memory that one move takes."""
    direct_bytes_min: int = 256 * KIB
    """An append of this size costs less if it goes straight to its file, although that takes another sync."""
    segment_bytes_min: int = MIB
    segment_bytes_max: int = 16 * MIB
    """Between these two, a file is sealed at an eighth of its log's size. Only whole files are removed, so this bounds
    the space that removed entries keep."""

    @classmethod
    def for_checkpoint_size(cls, checkpoint_bytes: int) -> SegmentSizes:
        """Return the sizes for a node that moves its tails after writing so much. Below a few MB, they shrink."""
        usual = cls()
        return cls(
            move_bytes_min=min(usual.move_bytes_min, checkpoint_bytes // 8),
            segment_bytes_min=min(usual.segment_bytes_min, checkpoint_bytes),
        )
