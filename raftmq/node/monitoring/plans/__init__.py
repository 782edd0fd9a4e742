"""The Plans service: preview an administrative change as text, then apply exactly that change or nothing.

    MakePlan ──> topics, queues, groups, exchanges, nodes ──> a Draft: text, calls, a guard ──> the node's memory
    ApplyPlan ──> the guard ──> the calls, made as the caller: authorized and audited

A plan records exactly what it will change, such as dead-letter offsets or a topic version, and not the filter that
selected it. If a call can carry the condition (``expected_version``, ``parked_before``), it is checked atomically with
the change. Otherwise the guard checks it just before.
"""
