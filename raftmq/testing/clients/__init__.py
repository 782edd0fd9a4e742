"""The behaviour of test clients, which the simulator, its feature pairs and the chaos experiments share.

Each of those sets its own pace, and records the results in its own history. This package reads no clock, and draws only
from the random generator that it is given, so that a simulation can be repeated.

outcomes.py      decides what an error proves about an operation
producer.py      sends records, and commits or aborts transactions
queue_worker.py  settles queue messages in every way, including wrong ones
group_member.py  commits offsets, and misses its session timeout
"""
