"""``raftmq demo`` shows on real processes and real data that no acknowledged record is lost.

dataset.py                turns the rows of a file into records
failover.py               produces, kills a node halfway, restarts it, reads back and reports
flash_sale.py             overloads a topic that has a depth limit with ten times what workers can process
delivery_verification.py  verifies the claims, in pure functions
"""
