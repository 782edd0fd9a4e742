"""Tools that test raftmq's guarantees, and the parts that the benchmarks, the demo and the tests share with them.

sim/                 the deterministic simulator
chaos/               experiments with faults on real processes
clients/             the behaviour of the test clients that both of them run
history/             histories of client operations, and the properties that they must have
load/                load generators in processes of their own
cluster_launcher.py  starts clusters of real nodes on free ports of this machine
orphan_reaper.py     ends the processes of a chaos run that was killed
seaweedfs.py         starts a real S3 server on free ports of this machine
statistics.py        percentiles, rates and time series of measurements
charts.py            line charts as SVG
"""
