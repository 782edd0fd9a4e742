"""The Kafka front end.

    Kafka client ──> connection (framing, response order) ──> handlers ──> Session ──> the broker

    server                 the table of handlers
    connection             pipelining, and responses in request order
    request_handler        header, authentication check, dispatch and response encoding
    session, sasl          the client context, and SASL authentication
    each_partition         runs a request's work for each of its partitions
    shared_timers          lets the waits that end at the same time share a timer
    authorized_operations  what a client may do with a topic, a group or the cluster
    wire/                  framing, the codec, the supported messages, and Kafka's code for each broker error
    produce/               Produce, producer ids and transactions
    fetch/                 Fetch and its sessions, ListOffsets and OffsetForLeaderEpoch
    groups/                consumer groups in the classic and KIP-848 protocols, and their committed offsets
    share/                 share groups (KIP-932), which consume through queue groups
    admin/                 Metadata, topics, configs, ACLs, quotas, users, reassignments and transactions

Kafka clients share topics, records, committed offsets, users and ACLs with gRPC clients. Each handler calls methods of
``raftmq.v1``, which apply the same checks to all clients. Produce and Fetch reach the local partitions directly, after
the same checks in the client context.
"""
