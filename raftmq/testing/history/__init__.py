"""Recording and checking of test histories (logs of client requests and responses).

The simulator and the experiments share this code.

history.py           histories: the requests of clients, their answers, and the reports of nodes
jsonl_recorder.py    writes histories as JSON lines or to memory, and reads them
properties/          the properties that every history must have, each a pure function
"""
