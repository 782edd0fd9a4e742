"""Private: batching, sending and retrying the records of a producer."""
