"""The records that precede a log's first entry: in its compacted segment, or in the object store."""
