"""Implements ``interfaces.Store``: RocksStore (rocks.py) on disk, and MemoryStore (memory.py) for the simulator.

The README of this package describes the column families, the rules with their reasons, and why the sync checkpoint is
safe.
"""
