"""The shell around the consensus core: logs, state machines, pending acknowledgements, liveness, and one pump for them.

Everything is synchronous but ``driver``, ``local_partitions`` and ``snapshots``, so that a simulator runs the code that
runs in production::

    broker ──> local_partitions (await) ──> manager ──> replica ──> raft.RaftNode (pure)
                        │                      │          ├── log, replication
                        v                      │          └── the state machine of the group (pure)
                 partition_leader              ├── leadership (who leads what), liveness (heartbeats, deadlines)
                        └── append             └── round() ──> rounds ──> driver: storage thread, transport
"""
