"""Partitions, on top of the replicas: appends, reads, retention and log compaction. README.md describes the design."""
