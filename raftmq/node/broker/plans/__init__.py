"""The service Plans: a change is first said in words, and then just that is carried out, or nothing.

    MakePlan ──> topics, queues, groups, exchanges, nodes ──> a Draft: words, calls, a guard ──> the node's memory
    ApplyPlan ──> the guard ──> the calls, as the caller's own: checked, and in the audit log

A plan names what it changes, not how that was chosen: the offsets of dead letters, the version of a topic. Where a call
can carry that (``expected_version``, ``parked_before``), it decides together with the change. Otherwise the guard looks
a moment before.
"""
