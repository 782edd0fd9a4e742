"""Measures what ``raftmq bench`` does not, for docs/reference/speed.md. Each module is a program."""
