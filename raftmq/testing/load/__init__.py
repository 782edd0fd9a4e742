"""Generates load for ``raftmq bench`` and for chaos experiments.

processes.py  runs a load in a process of its own
traffic.py    has producers and consumers that are cheap enough to overload a node
client.py     routes one client's requests, and connects again when it must
connections/  speaks the four protocols
tasks.py      runs coroutines together, within a time limit, or in the background
"""
