"""The faults of a run, and the simulated operators who change the cluster meanwhile."""
