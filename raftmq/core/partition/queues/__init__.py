"""The deterministic state machine of a partition's queue groups. It reads no clock and does no I/O.

README.md in this folder lists the modules and the rules.
"""
