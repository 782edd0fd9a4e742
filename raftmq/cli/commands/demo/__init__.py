"""``raftmq demo``: the claim that no acknowledged record is lost, tried on real processes and real data.

dataset.py     rows of a file as records
flights.py     produce, SIGKILL half way, restart, read back; the report
flash_sale.py  ten times as much as can be worked off, against a topic of limited depth
checks.py      what is claimed, as pure functions
"""
