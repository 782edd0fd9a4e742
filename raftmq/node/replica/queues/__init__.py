"""The leader's side of queue groups: it tracks the waiting workers and proposes log entries for them.

    leader_lookup               finds the leader of a partition's queues, or of one group
    └ queue_leader              one partition, one term: batches concurrent requests into one log entry
      ├ group_leader            one group: serves receive calls and grants leases
      │ ├ read_ahead            enqueues new records into the group
      │ ├ expiry_sweeper        removes records that expire, overflow or are purged
      │ ├ single_active_worker  chooses the worker of a group with a single active worker
      │ ├ lease_secrets         ties delivery tokens to one group of one cluster
      │ ├ acknowledgements      transactional acknowledgements, lease extensions and statuses
      │ └ peek                  inspects records, and redrives or drops dead letters (parked records)
      ├ pending_receives        waiting receive calls, and those that a client may retry
      ├ state_export            describes a group's state to a mirror; state_import applies it in the standby
      └ record_cache            decodes records once for all workers
    request_types               the request and result types
    settings                    a group's settings as a partition stores them
    maintenance                 background work, whether or not a worker calls

This package never changes a message's state itself. Log entries hold requests, which every replica decides identically
when it applies them (``raftmq.core.partition.queues``). Only the waiting callers are kept here, and they end with the
leadership.
"""
