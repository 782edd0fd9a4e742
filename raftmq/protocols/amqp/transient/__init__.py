"""Transient queues, which live in the memory of one node, and the gossip that makes them known to the others."""
