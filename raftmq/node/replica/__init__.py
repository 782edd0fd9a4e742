"""The runtime around the Raft core: logs, state machines, in-sync replicas, snapshots and failure detection.

The manager and everything below it is synchronous, so the simulator runs the same code as production. asyncio appears
only at the edges, such as ``local_replicas`` and ``io_driver``::

    callers ──> local_replicas (await) ──> manager ──> replica ──> raft.RaftNode (pure)
                                              │           ├── log, replication, leadership
    the layer above <── application ──────────┤           └── the group's state machine (pure)
                                              ├── liveness (leaders, heartbeats, timers)
                                              └── round() ──> io_rounds ──> io_driver: storage thread, transport
"""
