"""``raftmq bench`` benchmarks raftmq, and compares it with the raw gRPC and disk performance of the machine.

command.py, suite.py    have one subcommand per benchmark, and ``all``, which runs the suite
harness.py              has the options, the sequence of a run and the output that all subcommands share
target_cluster.py       provides the cluster under test: a temporary one in a new directory, or a running one
load_processes.py       runs loads in separate processes that start together
load_generators.py      has the producers and consumers of those loads
machine_baseline.py     measures the baseline: gRPC echo and fdatasync
resource_usage.py       reads the nodes' CPU time, memory and disk writes
watched_node.py         runs the single node of ``scale``, and measures its freezes, writes and disk use
bulk_data.py            fills that node with records, log entries, dead letters and deduplication ids
result.py, markdown.py  format the results for the terminal and for documents

Each of the other modules is one benchmark, and so is the package ``overload``.

All benchmarks follow these rules:

* Counted records are verified afterwards, by their offsets or by reading them back. If records are missing, the exit
  code is 1 regardless of speed.
* The baseline is measured in the same run: a raw gRPC echo between two processes, and fdatasync in the data directory.
  A figure without its baseline says more about the machine than about raftmq.
* Latency is the time from enqueueing to the response, in a closed loop whose depth is printed with it. Percentiles are
  over records, and each record has the latency of its batch.
* Times use CLOCK_MONOTONIC, which all processes on a machine share, so one process can read another's timestamps.
"""
