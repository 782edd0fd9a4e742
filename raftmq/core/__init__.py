"""The replicated logic: Raft, the record format and the state machines.

Nothing here uses I/O, a clock, a thread or a global random generator, so a test can run a whole cluster from one seed.
"""
