"""Metrics, health checks and logs of a node. Nothing here changes what the node does.

    GET /metrics   ``metric_collector`` reads the counters of the node's parts on the event loop, in microseconds per
                   replica. A separate thread renders them.
    GET /healthz   ``health`` reports whether the process responds and its disk has not failed.
    GET /readyz    ``health`` reports whether the node should get traffic, and why not. ``catching_up`` adds
                   whether it is safe to stop another node.
    log lines      ``logs`` writes through a bounded queue and a thread, so a blocked reader never blocks the node.

The parts keep their own counters, as plain integers and ``histogram.Histogram``. None of them depends on Prometheus,
and nothing is done per record.
"""
