"""The service Monitoring: how the cluster works now and within the last hour, and why something is as it is.

    sampling (every 10 s) ──> history ──┐
    replicas, coordinator, queues ──> activity ──> service ──> Monitoring.* over gRPC, and the console's JSON
    what all nodes answer ──> overview ─┤
                    explaining, concerns ┤
    the partition's log ──> tracing ────┘

``searching`` and ``letters`` have methods of their own: records of topics, and messages of queue groups.

Everything here reads. A node answers for itself; the node that a client asks joins what the others answer. What costs
much is kept for a moment, so that it takes at most 2 % of a core however many people look.
"""
