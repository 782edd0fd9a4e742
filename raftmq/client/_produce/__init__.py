"""This private package batches, sends and retries the records of a producer."""
