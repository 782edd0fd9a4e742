"""The runtime around the Raft core: logs, state machines, pending acknowledgements and failure detection.

The manager and everything below it is synchronous, so the simulator runs the same code as production. asyncio appears
only at the edges, such as ``local_partitions`` and ``io_driver``::

    broker ──> local_partitions (await) ──> manager ──> replica ──> raft.RaftNode (pure)
                    │                          │           ├── log, replication
                    v                          │           └── the group's state machine (pure)
             leader.partition_leader           ├── liveness (leaders, heartbeats, timers)
                    └── leader.append          └── round() ──> io_rounds ──> io_driver: storage thread, transport
"""
