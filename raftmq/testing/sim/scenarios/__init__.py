"""Draws the plan of a run from its seed: the cluster, the workloads and the faults."""
