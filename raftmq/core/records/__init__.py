"""The data format: log entries, record batches and the hashing of keys to partitions. This package does no I/O."""
