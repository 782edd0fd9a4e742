"""Log compaction: when it runs, and how the latest record of each key moves into the compacted segment."""
