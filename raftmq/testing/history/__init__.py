"""Recording and checking of test histories (logs of client requests and responses), and related test helpers.

The simulator, the experiments, the benchmarks, the demo and the tests share this code.

history.py           histories: the requests of clients, their answers, and the reports of nodes
jsonl_recorder.py    writes histories as JSON lines or to memory, and reads them
properties/          the properties that every history must have, each a pure function
cluster_launcher.py  starts clusters of real nodes on free ports of this machine
seaweedfs.py         starts a real S3 server on free ports of this machine
statistics.py        percentiles, rates and time series of measurements
charts.py            line charts as SVG
"""
