"""The deterministic state of transaction coordinators. One log entry decides whether a transaction commits.

Transactional ids hash to the partitions of an internal topic, as the names of consumer groups do. The leader of such a
partition coordinates the transactions of its ids (``raftmq.node.coordinator.transactions``).
"""
