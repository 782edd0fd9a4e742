"""Private: the parts of the blocking client."""
