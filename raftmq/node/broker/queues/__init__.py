"""The Queue service: topics used as work queues, whose messages are leased to workers and then acknowledged or
rejected.

    groups              queue groups and their settings, which the controller leader changes
    receive             Receive and delivery tokens
    settle              Ack, Release, Retry, Park, Extend, AckAndPublish
    consumer_timeout    the limit on how long a worker can extend a lease
    worker_stream       Work, which combines receiving and acknowledging in one stream
    receive_stream      the Work stream when it carries whole Receive calls
    admin               describe, peek, redrive, drop, purge, seek, resume, cancel, find processed keys
    dead_letters        forwarding of dead letters to dead-letter topics and exchanges
    dead_letter_copies  routing and format of those copies
    redrive_to_source   MoveBack, which returns dead letters to their source queues
    temporary           ListTemporaryQueues

These modules validate, route and answer requests. Message state changes are decided in the partition: see
``raftmq.node.queues`` and ``raftmq.core.partition.queues``.
"""
