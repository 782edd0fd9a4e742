"""A node's local storage for Raft logs and state (``io_interfaces.Store``): ``RocksStore`` on disk, and ``MemoryStore``
for the simulator.

The README of this package describes the column families, the rules with their reasons, and why the sync checkpoint is
safe.
"""
