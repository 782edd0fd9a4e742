"""Coordinates the consumer groups whose Raft group this node leads. See README.md of raftmq/core/consumer_groups."""
