"""Queues of the partitions that this node leads: who waits for messages, and what goes into the log for them.

    local_queues       finds the leader of a partition's queues, or of one group
      └ queue_leader   one partition, one term: requests of a moment become one entry of the log
          ├ group_leader      one group: its calls, who waits, what is granted
          │   ├ lookahead     records that the group comes to know
          │   ├ sweeper       records that are too old, too many, or purged
          │   ├ worker_line   whose turn it is, where only one worker is active
          │   ├ scope         ties delivery tokens to one group of one cluster
          │   └ peek          looking at records, and redriving parked ones
          ├ pending_receives  calls for messages, and those that may be repeated because their answer was lost
          └ records           decoded once for all workers that receive them
    requests           what the calls take and return
    settings           what a partition is told of a group's settings
    maintenance        what is done every second, whether a worker calls or not

Nothing is decided here about any message. Entries hold requests, which every replica decides alike when it applies them
(``raftmq.partition.queues``); what is kept here is who asked, and ends with the leadership.
"""
