"""Queue groups of a partition, as a state machine: no clock, no I/O, nothing but entries of the log.

commands    ops that leaders propose, their answers, their bytes in the log
machine     all groups of a partition
ops         what an op makes of a group
group       one group: the states of its records, and how they change
index       ready records in order of delivery, records behind their key, times
leases      leases; drain rate and circuit breaker
records     what is known of single records: attributes, why they are parked, processed keys, held records
rows        a group as it is stored
settings    how a group delivers
offset_set  sets of offsets, by pages
"""
