"""The coordinators of consumer groups and transactions. Each acts for the internal partitions that this node leads.

The state machines are in ``raftmq.core.consumer_groups`` and ``raftmq.core.transactions``. Throughout this package, the
argument `at` is the Raft group of the internal partition that holds a consumer group or a transactional id.
"""
