"""``make compare``: measures raftmq beside Kafka, NATS and RabbitMQ, and writes the results into the manual.

install           gets the other brokers and their tools from their package registries
brokers           starts a cluster of three nodes that sync before they acknowledge
cluster           what a workload knows of a running cluster
tables            the tables of the manual, with the workloads that fill them
rounds            runs the workloads, with the brokers in turns
report, chart     turn the samples into Markdown and SVG

These modules hold the workloads. Each checks its result, and raises ``WrongResult`` instead of returning a figure.

python_workloads  one program for all brokers, through ``clients``
client_programs   the first examples of the Python manual, beside the same with the other brokers' clients
kafka_calls       single calls of Kafka's protocol
kafka_tools       Kafka's own benchmarks
perf_test         RabbitMQ's PerfTest
languages         raftmq's Python, Go and TypeScript clients
"""
