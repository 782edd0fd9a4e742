"""Snapshots for replicas that are behind the start of the leader's log, and reads for backups."""
