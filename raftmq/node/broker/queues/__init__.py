"""raftmq.v1.Queue: topics as queues, whose messages are leased and settled.

    groups        queue groups and their settings, decided by the controller's leader
    receive       Receive; delivery tokens
    settle        Ack, Release, Retry, Park, Extend, AckAndPublish
    work          Work: all of these in one stream
    admin         describe, peek, redrive, seek, resume, cancel, find processed keys
    dead_letters  copies of parked messages in a topic of their own

These modules check, route and answer requests. What becomes of a message is decided in its partition: see
``raftmq.node.replica.queues`` and ``raftmq.core.partition.queues``.
"""
