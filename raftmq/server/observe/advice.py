"""What a failure in the log means, and what to do about it: for the operator on call. Each kind of line has one entry.

The advice is kept apart from the code that fails: it is better written in one file, in one style, and a test checks
that no warning is without advice.
"""

from __future__ import annotations

ADVICE = {
    # -- certificates
    "new certificates cannot be used": (
        "the node goes on with those that it has, until they expire: 'raftmq certs list' shows what is in the files, "
        "and they are read again every few seconds"
    ),
    "every user of this machine can read the key of this node": (
        "whoever has it can pose as this node: 'chmod o= FILE', and if others may have read it, 'raftmq certs renew'"
    ),
    "every user of this machine can read the seed of access keys": (
        "with it anybody can sign by any key: 'chmod o= FILE', and if others may have read it, replace the seed"
    ),
    "the seed of an access key is missing": (
        "this node refuses the key. Copy the file from a node that has the seed, and let this node's user read it; if "
        "the seed was given up, 'raftmq user withdraw-key ID'"
    ),
    "keys of an issuer cannot be read": (
        "its tokens are checked by the keys that were read last; without any, they are refused. Look at 'keys' of this "
        "issuer in cluster.yml, and whether the node reaches that address"
    ),
    # -- RabbitMQ's clients
    "amqp consumers cancelled": (
        "their queue cannot be read, for the reason given; clients were told, and most consume anew by themselves. "
        "'raftmq explain' looks at the queue"
    ),
    "amqp acknowledgements came too late": (
        "this node could not extend their leases in time, as it was stalled or cut off, or the group was moved by "
        "'raftmq queue seek': the messages are delivered again"
    ),
    "amqp queue gives way to another of its name": (
        "nodes that could not reach each other have both made it, or a topic was given its name. Its messages are "
        "gone, and its consumers were told. A durable queue is safe from that"
    ),
    "the amqp port failed with a bug": "one connection or queue is affected, and the node goes on. Report the trace",
    "the sqs port failed with a bug": "one request or move task is affected, and the node goes on. Report the trace",
    "sqs move task failed": (
        "the messages that were not moved are still in the dead-letter queue. Mend what the reason names, and start "
        "another task"
    ),
    # -- transactions
    "transaction aborted": (
        "its program did not end it within the time limit that it had set: it has died, hangs, or needs a higher "
        "'timeout_ms'. Nothing of the transaction counts, and whoever waited for it reads on"
    ),
    "hanging transaction aborted": (
        "somebody ended it by Kafka's tools in this partition, because no coordinator knew of it: as after a loss of "
        "disks, or where a backup was put back. Look whether it was committed in other partitions"
    ),
    # -- replicas and leaders
    "quorum lost": (
        "of these partitions too few replicas run to elect a leader: nothing is written or read there until the "
        "nodes in 'away' are started again; 'raftmq cluster status' shows the rest"
    ),
    "leadership ended": (
        "this node could not reach a majority of the replicas any more, and takes no records for the partition; "
        "'quorum lost' follows if no other node could take over"
    ),
    "replica halted": (
        "this replica takes no further part, and the partition has one less to spare: run 'raftmq verify' on the "
        "data directory of this node while it is stopped, then have the node repaired with an empty one"
    ),
    "damaged replica is rebuilt": (
        "the other replicas have everything, and send it again: nothing is to be done, but a disk that damages "
        "data once will do it again"
    ),
    "reading for a client failed": (
        "what is stored here cannot be read, and clients are sent elsewhere: run 'raftmq verify' on the data "
        "directory of this node while it is stopped"
    ),
    "a partition cannot be compacted": (
        "what is stored here of it cannot be read: it is fetched from the other replicas again, or, where there are "
        "too few, its log only grows. Run 'raftmq verify' on the data directory of this node while it is stopped"
    ),
    "reading the log failed": (
        "what is stored here cannot be read for another replica: run 'raftmq verify' on the data directory of "
        "this node while it is stopped"
    ),
    "snapshot not fetched": (
        "the replica stays behind until another attempt succeeds, which comes by itself and goes on from there. "
        "If it goes on, look at the node in 'source' and the network to it"
    ),
    "the other replicas contradict what is committed here": (
        "acknowledged records may be lost with this log: keep a copy of the data directory. That takes a majority"
        " of disks which lost data, or copies that do not fit together"
    ),
    "this disk was put back from an older copy: the node starts anew": (
        "it has forgotten what it had promised, and gets everything from the others again: nothing is to be done "
        "if a majority of them is well"
    ),
    "this disk was put back from an older copy: starting anew": (
        "it has forgotten what it had promised, and gets everything from the others again: nothing is to be done "
        "if a majority of them is well"
    ),
    "a disk was put back from an older copy": (
        "the node in 'peer' starts anew, and gets everything from the others again: nothing is to be done if a "
        "majority of them is well"
    ),
    "recovering without a majority": (
        "somebody ran 'raftmq cluster recover': what only the disks in 'given_up' had is lost"
    ),
    "leading without a majority": "somebody ran 'raftmq cluster recover': these groups go on with what this node has",
    "this disk was given up: no replica here takes part any more": (
        "the others recovered without it: stop this node, and have it repaired with an empty data directory"
    ),
    # -- other nodes
    "this node knows no leader of the cluster": (
        "it serves nobody until it hears of one: look whether a majority of the nodes runs, and whether this one "
        "reaches them; 'raftmq cluster status' tells"
    ),
    "process of a peer is gone": "that node ended, or was killed: its own log says why. It is to be started again",
    "peer stream refused": (
        "no connection between these nodes yet, 'reason' says why; it is tried again all the time. If it goes on,"
        " look whether the node runs, and at the network and the peer addresses in cluster.yml"
    ),
    "stream to a peer failed": "a bug in raftmq: the connection is made again. Please report it with this line",
    "message from a peer dropped": (
        "another node sent what cannot be read: look whether both run the same version of raftmq"
    ),
    "frame to a peer is too large": "a bug in raftmq: this was not sent. Please report it with this line",
    # -- the disk
    "storage failed: this node stops": (
        "what is on the disk cannot be trusted before it is looked at: see the system's log for the device, run "
        "'raftmq verify' on the data directory, then start the node"
    ),
    "storage has run out: this node stops": (
        "the data is sound, and 'error' says what there was too little of: where something restarts the node (its exit "
        "code is 75), it goes on by itself once there is more"
    ),
    "this node cannot start": "'reason' says what is in the way, and what to do about it",
    "a broken invariant: this node stops": (
        "a bug in raftmq, or damaged memory: start the node again, and please report it with this line"
    ),
    "this disk may have lost synced data: no votes in a group until it has caught up there": (
        "the disk forgot what it had confirmed, as with a write cache that ignores syncs: nothing is to be done "
        "now if a majority of the nodes is well"
    ),
    "storage is stalled; writes wait": (
        "nothing is acknowledged here meanwhile, and 'reason' says why. If the disk is full, make room on it; if "
        "it does not keep up, look for its other users, or spread the partitions"
    ),
    "the file system does not say how much room it has": (
        "a full disk would not be noticed in time: look whether the data directory is there and can be read"
    ),
    "the disk is slow": (
        "each sync takes as long as 'sync_s', and every acknowledgement waits for one: look for other users of the "
        "disk, and in the system's log for errors of the device. Other nodes take over what this one leads"
    ),
    "nothing deleted gives its room back yet": (
        "what is deleted gives its room back once there is enough to write what is in memory: free a little, by other "
        "files on this disk, or restart the node"
    ),
    "disk space level": "below 'floor' no records are taken here: delete topics, shorten retention, or add space",
    "the data directory was open to other users": "its mode was taken back: look who else runs something there",
    "memory": (
        "the node is near limits.memory_bytes, and refuses calls to stay below: send less at once, or allow it more"
    ),
    # -- records and queues
    "partition is full": (
        "records are refused, kept waiting or dropped, as the topic's overflow says: see 'behind' for the group "
        "that is slowest. Have it read on, delete it, or allow the topic more depth"
    ),
    "queue group is full": (
        "records are refused, kept waiting or dropped, as the group's overflow says: add workers, or allow the "
        "group more depth"
    ),
    "circuit breaker open": (
        "whatever the workers of this queue group do fails: it gets nothing until the pause is over. Look at the "
        "workers"
    ),
    "dead letters wait": (
        "they cannot be sent to their topic or exchange, 'detail' says why; they are kept, and it is tried again"
    ),
    "an entry would be too large for the other nodes": (
        "a call on a queue was refused for its size: settle fewer messages at once"
    ),
    "too many messages wait for others of their key": (
        "one message holds up all later ones of its key: look at the workers that have it"
    ),
    "a queue needs a record that cannot be read: the log stays": (
        "nothing is removed from this partition until the record can be read: run 'raftmq verify' on the data "
        "directory of this node while it is stopped"
    ),
    "no more records are held for queues": (
        "old records stay in the log until the queue group is done with some: let workers catch up, or redrive or"
        " drop what is parked"
    ),
    "records of a queue group are in no state, or in two": (
        "a bug in raftmq, or damaged memory. Please report it with this line"
    ),
    # -- bugs
    "a call failed with a bug": "the caller was told an internal error. Please report it with this line",
    "a kafka request failed with a bug": "the client's connection was closed. Please report it with this line",
    "a page failed with a bug": "a metric or a health check could not be answered. Please report it with this line",
    "a port cannot be served": (
        "its code is loaded for its first visitor, and that failed. If raftmq was upgraded or removed since this node "
        "started, restart the node; else please report it with this line"
    ),
    "cluster upkeep failed": "a bug in raftmq: it is tried again. Please report it with this line",
    "driving operations failed": "a bug in raftmq: it is tried again. Please report it with this line",
    "log lines were dropped: nobody took them": "whatever reads this log stood still",
}
"""By the event of the log line. Added to warnings and errors."""
