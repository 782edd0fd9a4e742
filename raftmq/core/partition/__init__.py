"""The deterministic state machine of a partition: producers, transactions, work queues (queue groups) and log
bounds.
"""
