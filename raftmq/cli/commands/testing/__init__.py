"""The commands that test raftmq and its clients under faults."""
