"""``raftmq bench overload`` overloads a cluster in many ways, and measures what another user's client notices.

command.py          has the options, and runs the chosen cells of the table
cell.py             runs one scenario in one protocol
scenarios.py        has the ways to overload a cluster
probes.py           runs the quiet client and the health checks, in a process of their own
broker.py           says what a cell needs of the cluster under test
own_cluster.py      provides three new raftmq nodes, and injects their faults
external_broker.py  provides a running Kafka or RabbitMQ cluster for comparison
report.py           compares the measurements with the goals, and formats them

The scenarios consist of the producers and consumers in ``raftmq.testing.load``.
"""
