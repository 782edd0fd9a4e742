"""The leader's side of queue groups: it tracks the waiting workers and proposes log entries for them.

The queue leader is a synchronous state machine: events go in, and log entries and reads come out.

    queue_leader              one partition, one term
    ├ outputs                 batches ops into log entries, and collects reads
    ├ views                   what the parts may use of their partition and their group
    └ group_leader            one group: serves receive calls and grants leases
      ├ pending_receives      waiting receive calls, and those that a client may retry
      ├ subscription          a consumer's standing credit, as a series of such calls
      ├ read_ahead            enqueues new records into the group
      ├ preloader             loads records from the object store before they are leased
      ├ expiry_sweeper        removes records that expire or overflow
      ├ single_active_worker  chooses the worker of a group with a single active worker
      ├ orphaned_leases       releases what share consumers acquired from an earlier leader
      ├ lease_grace           keeps the leases of AMQP consumers while the cluster is overloaded
      └ lease_secrets         ties delivery tokens to one group of one cluster

Everything that waits is outside it, and uses it only through events.

    leader_lookup             finds the driver of a partition, or the calls of one group
    driver                    connects a queue leader to its replica and to asyncio
    ├ record_cache            decodes records once for all workers
    └ held_reader             reads the records that are kept outside the log
    group_calls               the async interface of one group
    ├ deliveries              reads the records of a lease
    └ acknowledgements        the statuses of settled messages
    peek                      inspects records, and redrives or drops dead letters (parked records)
    state_export              describes a group's state to a mirror; state_import applies it in the standby
    maintenance               background work, whether or not a worker calls
    request_types             the request and result types
    settings                  a group's settings as a partition stores them

This package never changes a message's state itself. Log entries hold requests, which every replica decides identically
when it applies them (``raftmq.core.partition.queues``). Only the waiting callers are kept here, and they end with the
leadership.
"""
