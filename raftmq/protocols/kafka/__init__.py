"""Kafka's protocol at a port of its own: for programs that were written for Kafka.

    Kafka client ──> listener (frames, order of answers) ──> handlers ──> CallDispatcher, as for a call over gRPC

encoding       how messages are written, in all versions
api            one kind of request, in the versions that are offered
messages       all of them; those about groups in group_messages, about transactions in transaction_messages
errors         Kafka's error code for each refusal
listener       connections: frames in, answers out in the order of the requests
frames         takes requests apart from the bytes of a connection
answering      header, login, handler: from the bytes of a request to those of its answer
session        who is at the other end of a connection, and how it signs in
records        Produce, ListOffsets
fetches        Fetch
transactions   ids of producers, and their transactions; what tools ask about them is in transaction_tools
times          finds records by the time that they carry
topics         Metadata, and what tools ask about topics
admin          what tools ask about records, logs, settings and nodes
coordinators   FindCoordinator
groups         consumer groups of the classic protocol, on the node that coordinates them
classic_group  the state of one such group
members        members of the newer protocol (KIP-848), to which the coordinator assigns partitions
offsets        committed offsets, for both
group_tools    what tools ask and change about groups

Topics, records, committed offsets, users and permissions are the ones that gRPC sees: each handler makes calls of
``raftmq.v1``, which pass the same checks as those of other clients.
"""
