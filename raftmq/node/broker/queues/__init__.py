"""The Queue service: topics used as work queues, whose messages are leased and settled.

    groups         queue groups and their settings, decided by the controller leader
    receive        Receive and delivery tokens
    settle         Ack, Release, Retry, Park, Extend, AckAndPublish
    work           Work, which combines receiving and settling in one stream
    admin          describe, peek, redrive, drop, purge, seek, resume, cancel, find processed keys
    dead_letters   forwarding of parked messages to dead-letter topics and exchanges
    letter_copies  routing and format of those copies
    temporary      ListTemporaryQueues

These modules validate, route and answer requests. Message state changes are decided in the partition: see
``raftmq.node.replica.queues`` and ``raftmq.core.partition.queues``.
"""
