"""The deterministic state machine of a partition: producers, transactions, queue groups and log bounds."""
