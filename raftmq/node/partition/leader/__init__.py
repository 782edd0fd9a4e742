"""The work of a partition's leader: admitting batches, appending them and acknowledging them."""
