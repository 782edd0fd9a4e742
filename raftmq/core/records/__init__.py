"""The data format: log entries, record batches and hash slots. This package does no I/O."""
