"""One walk for each protocol through all of its operations, for a cluster in which a node is down.

Each walk returns the names of the operations that it has used, so that the test notices an operation without a step.
"""
