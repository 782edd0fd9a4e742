"""Who coordinates a transaction, and whether it is committed: one entry of a log decides. Pure.

Ids of transactions hash to the partitions of an internal topic, as names of consumer groups do to another one. The
leader of such a partition coordinates the transactions of its ids (``raftmq.node.coordinator.transactions``).
"""
