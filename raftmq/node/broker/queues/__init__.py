"""The Queue service: topics used as work queues, whose messages are leased and settled.

    groups              queue groups and their settings, which the controller leader changes
    receive             Receive and delivery tokens
    settle              Ack, Release, Retry, Park, Extend, AckAndPublish
    consumer_timeout    the limit on how long a worker can extend a lease
    work                Work, which combines receiving and settling in one stream
    admin               describe, peek, redrive, drop, purge, seek, resume, cancel, find processed keys
    dead_letters        forwarding of dead letters (parked messages) to dead-letter topics and exchanges
    dead_letter_copies  routing and format of those copies
    move_back           MoveBack, which returns dead letters to their source queues
    temporary           ListTemporaryQueues

These modules validate, route and answer requests. Message state changes are decided in the partition: see
``raftmq.node.replica.queues`` and ``raftmq.core.partition.queues``.
"""
