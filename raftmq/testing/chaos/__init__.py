"""Chaos experiments on real processes, each of which ends in a verdict.

    experiment (YAML)                                                        verdict.json  report.html
         │                                                                        ▲
         ▼                                                                        │
      engine ──> topology: nodes, toxiproxy-server, a proxy for every directed link
         ├─────> workloads ──> every operation ──┐                             checks
         ├─────> observer  ──> who leads what ───┼──> history.jsonl ──────────────┘
         └─────> faults    ──> inject, prove, heal ──> faults.jsonl

A verdict rests on three rules:

* *Unknown is a third outcome.* An operation is ``ok``, ``fail`` (certainly not applied) or ``info`` (unknown). The
  checks assume only what raftmq's responses guarantee.
* *A fault proves that it fired*: for example through a failed probe of a proxy, a stopped process, or an error counter
  of the preloaded library. A run in which a fault did not fire is INVALID, however well the cluster did; so is one with
  too few operations, or in which a check had nothing to examine.
* *The history is kept*, and can be checked again by a later version with ``raftmq chaos check FOLDER``.

The package uses only the client and the configuration. The exceptions are ``faulty_node`` and
``application.traced_node``, which run inside a node and wrap parts of it. The caller provides the processes
(``history.cluster_launcher.NodeProcesses``).
"""
