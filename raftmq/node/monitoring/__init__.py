"""The Monitoring service: the cluster's current state, its last hour, alerts and diagnostics.

    samples (every 10 s) ──> metric_history ────┐
    replicas, coordinator, queues ──> activity ─┼──> service ──> gRPC responses, and the console's JSON
    all nodes' responses ──> overview ──────────┤
    diagnostics, alerts ────────────────────────┤
    the partition's log ──> record_trace ───────┘

``record_search`` and ``dead_letters`` implement their own methods, for topic records and queue messages.
``runbooks`` has the manual's page for each kind of problem.
``queue_history`` keeps each queue's depth and rates. ``connections`` lists and closes the connections of all protocols,
and ``plans`` previews a change and then has the broker apply it.

Nothing else changes a message. The only write has a queue without consumers read ahead, to find out which messages are
scheduled. Each node reports on itself, and the node that a client calls merges the reports.
Expensive results are cached briefly, so that they take at most 2 % of a core however many clients poll.
"""
