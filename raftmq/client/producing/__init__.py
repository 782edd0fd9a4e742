"""The producer, which batches records and sends them to their partitions."""
