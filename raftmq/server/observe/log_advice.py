"""Advice for the operator on call: what each warning or error in the log means, and what to do about it.

The advice is kept in one file, apart from the code that logs, so that its style stays consistent. A test checks that
every warning has advice.
"""

from __future__ import annotations

ADVICE = {
    # -- certificates
    "this node's host name is a loopback address": (
        "Other machines cannot reach this node. If they should, set 'bind: 0.0.0.0' for it, or correct /etc/hosts."
    ),
    "new certificates cannot be used": (
        "The node keeps using its current certificates until they expire, and rereads the files every few seconds. "
        "'raftmq certs list' shows what the files contain."
    ),
    "listener without TLS": (
        "Anyone on this listener's network can read the messages and sessions of its clients, and with "
        "'allow_plain_text_passwords' their passwords. Keep it on a private network, or remove its 'tls: false'."
    ),
    "every user of this machine can read the key of this node": (
        "Anyone with the key can impersonate this node. Run 'chmod o= FILE', and 'raftmq certs renew' if others may "
        "have read it."
    ),
    "every user of this machine can read the seed of access keys": (
        "The seed is the master secret of all SQS access keys: anyone with it can sign requests with any key. Run "
        "'chmod o= FILE', and replace the seed if others may have read it."
    ),
    "the seed of an access key is missing": (
        "This node rejects the key. Copy the seed file (the master secret of SQS access keys) from a node that has it, "
        "and make it readable for this node's user. If the seed was retired, run 'raftmq user withdraw-key ID'."
    ),
    "a process cannot join the cluster": (
        "The host keeps serving with its other processes, and retries every few seconds. Fix the cause that 'reason' "
        "names, or lower 'processes' in cluster.yml."
    ),
    "keys of an issuer cannot be read": (
        "Its tokens are verified with the keys that were last read, and rejected if there are none. Check this "
        "issuer's 'keys' in cluster.yml, and that the node can reach that address."
    ),
    "groups of a user are unknown": (
        "The user is authenticated, but has no roles from groups. The reason says what to check at the provider."
    ),
    "login provider cannot be used": (
        "Nobody can log in to the console with this issuer, but sessions and passwords still work. Check its 'issuer' "
        "and 'console' in cluster.yml, and that the node can reach it and trusts its certificate (SSL_CERT_FILE)."
    ),
    # -- the definitions file
    "definition differs": (
        "The resource keeps its settings, because the definitions file never changes what exists. Update the file, or "
        "change the resource with 'raftmq topic alter' or 'raftmq queue set'."
    ),
    "definition skipped or changed": (
        "The definitions file is in RabbitMQ's format, and raftmq has no exact equivalent for this part. The rest is "
        "applied. Remove the part from the file, or create a replacement with the command line."
    ),
    "definitions cannot be applied": (
        "The node serves clients and keeps retrying. If the reason is in the file, correct it and run 'raftmq "
        "definitions apply FILE'. The node rereads the file when it restarts."
    ),
    # -- AMQP and SQS
    "amqp consumers cancelled": (
        "The consumers' queue cannot be read, for the reason given. The clients were notified, and most resubscribe "
        "automatically. Use 'raftmq explain' to inspect the queue."
    ),
    "amqp acknowledgements came too late": (
        "The messages will be redelivered. This node was stalled or cut off and could not extend their leases in time, "
        "or 'raftmq queue seek' reset the queue's position."
    ),
    "amqp queue gives way to another of its name": (
        "Nodes that could not reach each other both declared this queue, or a topic of its name was created at the "
        "same time. Its messages are lost, and its consumers were notified. This cannot happen to a durable queue."
    ),
    "the amqp port failed with a bug": (
        "One connection or queue is affected, and the node keeps running. Please report the trace."
    ),
    "this node is cut off and refuses clients": (
        "Its Kafka, AMQP and SQS ports are closed, so that clients move to other nodes, and they reopen when a "
        "majority answers. Start the nodes in 'away', or repair the network. 'raftmq cluster status' still works."
    ),
    "a port cannot be reopened": (
        "The port was closed while this node was cut off. The node is unready, and retries every second. Stop the "
        "program that has taken the port, or restore this machine's address."
    ),
    "stalled connection closed": (
        "The client stopped in the middle of a transfer while others waited for memory. Its unacknowledged messages "
        "are delivered again. Find out why it froze, or raise limits.memory_bytes."
    ),
    "connection rejected": (
        "The listener is at its connection limit, and rejects new clients. Look for a client that leaks connections, "
        "or raise the node's limit of open files (ulimit -n), from which the limit is derived."
    ),
    "the sqs port failed with a bug": (
        "One request or move task is affected, and the node keeps running. Please report the trace."
    ),
    "sqs move task failed": (
        "The messages that were not moved are still in the dead-letter queue. Fix the cause given in the reason, and "
        "start another task."
    ),
    # -- transactions
    "transaction aborted": (
        "The producer did not end the transaction within its timeout: it has crashed, hangs, or needs a higher "
        "'timeout_ms'. None of the transaction takes effect, and consumers that waited for it continue."
    ),
    "hanging transaction aborted": (
        "Someone aborted it in this partition with Kafka's tools, because no coordinator knew of it. That can happen "
        "after disks are lost or a backup is restored. Check whether it was committed in other partitions."
    ),
    # -- replicas and leaders
    "a peer keeps falling behind": (
        "It is on probation: writes no longer wait for it unless min_in_sync_replicas needs it, and it gets no "
        "leaderships. That ends once it is steady. Check its network, its disk and the other programs on its host."
    ),
    "quorum lost": (
        "Too few replicas of these partitions are running to elect a leader. They cannot be read or written until the "
        "nodes in 'away' are started again. See 'raftmq cluster status' for details."
    ),
    "leadership ended": (
        "This node can no longer reach a majority of the replicas, and accepts no records for the partition. 'quorum "
        "lost' follows if no other node can take over."
    ),
    "replica halted": (
        "This replica has stopped, so the partition has less redundancy. If it stays halted, 'raftmq cluster status' "
        "shows why it cannot be repaired. Keep the data directory: it may hold the only copy of some records."
    ),
    "a damaged database file was repaired": (
        "Nothing was lost, and no action is needed. But a disk that has corrupted data once will do so again."
    ),
    "a database file cannot be read": (
        "The file was not changed, and the node tries again. If the disk keeps reporting errors, replace it."
    ),
    "a database file is damaged beyond its parity": (
        "The node will stop if RocksDB has to rewrite this file. Give it an empty disk with 'raftmq cluster "
        "repair-node' while the other nodes are healthy, and keep the data directory until all partitions are in sync."
    ),
    "damaged replica is rebuilt": (
        "The other replicas have all the data and are sending it again. No action is needed, but a disk that has "
        "corrupted data once will do so again."
    ),
    "reading for a client failed": (
        "The data on this node cannot be read, so clients are sent to other nodes. Stop this node and run 'raftmq "
        "verify' on its data directory."
    ),
    "a partition cannot be compacted": (
        "The partition's data on this node cannot be read. It is fetched from the other replicas again; if there are "
        "too few of them, its log keeps growing. Stop this node and run 'raftmq verify' on its data directory."
    ),
    "a damaged replica waits for its rebuild": (
        "The damage cannot be repaired entry by entry, and starting again empty is not safe or possible yet. The "
        "replica keeps its data. Remove the reason given; without a majority, see 'raftmq cluster recover'."
    ),
    "every replica has lost these records": (
        "Readers get an error at these offsets. Put back a copy of the segment file if you have one. Otherwise "
        "'raftmq cluster status' shows the command that gives the records up."
    ),
    "lost entries were replaced": (
        "No copy of these log entries was left, so placeholders replace them. They held no readable records, and their "
        "effect is in the stored state. Check this node's disk."
    ),
    "lost records were given up": "An operator has given up these offsets, and readers now skip them.",
    "stored records are damaged": (
        "A part of this replica cannot be read. The node repairs it from the other replicas, and 'raftmq cluster "
        "status' says so if it cannot. Check this node's disk."
    ),
    "reading the log failed": (
        "Data that another replica needs cannot be read on this node. Stop this node and run 'raftmq verify' on its "
        "data directory."
    ),
    "snapshot not fetched": (
        "The replica stays behind until a retry succeeds. Retries are automatic, and resume where this attempt "
        "stopped. If this persists, check the node in 'source' and the network to it."
    ),
    "the other replicas contradict what is committed here": (
        "Acknowledged records may be lost with this log, so keep a copy of the data directory. This happens only if a "
        "majority of the disks lost data, or were restored from copies that do not match."
    ),
    "this disk was put back from an older copy: the node starts anew": (
        "The disk has lost votes and acknowledgements, so the node catches up from the others. No action is needed if "
        "a majority of the nodes is healthy."
    ),
    "this disk was put back from an older copy: starting anew": (
        "The disk has lost votes and acknowledgements, so the node catches up from the others. No action is needed if "
        "a majority of the nodes is healthy."
    ),
    "a disk was put back from an older copy": (
        "The node in 'peer' restarts and catches up from the others. No action is needed if a majority of the nodes is "
        "healthy."
    ),
    "recovering without a majority": (
        "An operator ran 'raftmq cluster recover'. Data that existed only on the disks in 'given_up' is lost."
    ),
    "leading without a majority": (
        "An operator ran 'raftmq cluster recover'. These Raft groups continue with the data on this node."
    ),
    "this disk was given up: no replica here takes part any more": (
        "The other nodes recovered without this disk. Stop this node, and repair it with an empty data directory."
    ),
    # -- other nodes
    "this node knows no leader of the cluster": (
        "It serves no clients until it hears from one. Use 'raftmq cluster status' to check that a majority of the "
        "nodes is running, and that this node can reach them."
    ),
    "process of a peer is gone": "That node has exited or was killed. See its log for the cause, and start it again.",
    "connections to a peer are relayed": (
        "The direct link to the node in 'peer' is broken, so the nodes in 'relays' carry its traffic until it is "
        "steady again. Check the network, the firewalls and the MTU between the two nodes."
    ),
    "peer stream refused": (
        "These nodes are not connected yet; see 'reason'. The connection is retried continuously. If this persists, "
        "check that the node is running, the network, and the peer addresses in cluster.yml."
    ),
    "stream to a peer failed": (
        "This is a bug in raftmq. The connection is reopened. Please report it, and include this line."
    ),
    "message from a peer dropped": (
        "Another node sent a message that cannot be decoded. Check that both run the same version of raftmq."
    ),
    "frame to a peer is too large": (
        "This is a bug in raftmq. The frame was not sent. Please report it, and include this line."
    ),
    # -- the disk
    "storage failed: this node stops": (
        "The data on the disk cannot be trusted until it is checked. Look for device errors in the system log, run "
        "'raftmq verify' on the data directory, and then start the node."
    ),
    "a damaged file was repaired: this node must restart": (
        "Nothing was lost. The node exits with code 75, and recovers when its supervisor restarts it."
    ),
    "storage has run out: this node stops": (
        "The data is intact, and 'error' names the resource that ran out. The node exits with code 75. If a supervisor "
        "restarts it, it recovers automatically once the resource is available."
    ),
    "this node cannot start": "See 'reason' for the cause and what to do about it.",
    "a broken invariant: this node stops": (
        "This is a bug in raftmq, or faulty memory. Start the node again. Please report it, and include this line."
    ),
    "this disk may have lost synced data: no votes in a group until it has caught up there": (
        "The disk lost writes that it had confirmed, for example because its write cache ignores fsync. No immediate "
        "action is needed if a majority of the nodes is healthy."
    ),
    "storage is stalled; writes wait": (
        "This node acknowledges nothing meanwhile; see 'reason'. If the disk is full, free some space. If it is too "
        "slow, check what else uses it, or spread the partitions."
    ),
    "the file system does not say how much room it has": (
        "A full disk would not be detected in time. Check that the data directory exists and is readable."
    ),
    "the disk is slow": (
        "Each sync takes 'sync_s' seconds, and every acknowledgement waits for one. Check what else uses the disk, and "
        "look for device errors in the system log. Other nodes take over this node's leaderships."
    ),
    "nothing deleted gives its room back yet": (
        "The space of deleted data is reclaimed only once there is enough free space to flush what is in memory. "
        "Remove some other files from this disk, or restart the node."
    ),
    "disk space level": (
        "This node accepts no records while free space is below 'floor'. Delete topics, shorten retention, or add "
        "space."
    ),
    "the data directory was open to other users": (
        "Its permissions were restricted again. Check who else has access to this machine."
    ),
    "grpc calls are not accepted fairly": (
        "This version of grpcio is not supported, so one client's flood of calls delays the others. Install a version "
        "that raftmq's package allows."
    ),
    "memory": (
        "The node is close to its memory limit, so it shrinks its caches and slows clients down. Send less at once, or "
        "give it more memory."
    ),
    # -- tiered storage
    "an upload failed": (
        "The records stay on the disks, which fill up until uploads succeed again. Fix the cause that 'error' names, "
        "and watch the free disk space."
    ),
    "an object cannot be read": (
        "Readers of its records wait and retry, and nothing is skipped. Fix the cause that 'error' names."
    ),
    "an object is lost": (
        "Readers wait at these offsets, and nothing is skipped. Remove any lifecycle rule, and put the object back "
        "from the bucket's versions or with 'raftmq restore BACKUP --tiered-objects'. If no copy is left, move the "
        "readers past it with 'raftmq queue seek' or 'raftmq group reset'."
    ),
    "an object was stored again": (
        "The store lost or damaged an object whose records were still on the disks, so none is lost. Check the store."
    ),
    "the object store cannot be swept": (
        "Objects that are no longer needed stay until a sweep succeeds. Check 'tiered_storage' in cluster.yml, and "
        "that this node's keys may list, write and delete."
    ),
    "another cluster uses the same objects": (
        "A cluster that was started from copies of these disks shares the bucket, a disk was rolled back, or 'raftmq "
        "cluster recover' was run. No object is deleted. Stop the copy or the lost nodes for good, and then delete the "
        "objects in 'folder' to resume."
    ),
    "a partition that was compacted cannot be tiered": (
        "Its records stay on the disks. Turn off 'tiered' for the topic, and copy its records to a new tiered topic."
    ),
    # -- records and queues
    "malformed records skipped": (
        "A producer has sent a batch that cannot be decoded, at a time when nodes did not check batches. Readers pass "
        "over these offsets. Send the records again if they matter."
    ),
    "deleting an unused consumer group to make room for new ones": (
        "The group's offsets are gone, and it starts as a new group if it returns. Something creates very many groups, "
        "such as a client that picks a random group name at each start. 'raftmq group list' shows them."
    ),
    "partition is full": (
        "Records are rejected, blocked or dropped, according to the topic's overflow policy. 'behind' names the "
        "slowest consumer group or queue group. Let it catch up, delete it, or raise the topic's backlog limit."
    ),
    "queue group is full": (
        "Records are rejected, blocked or dropped, according to the queue's overflow policy. Add workers, or raise the "
        "queue's backlog limit."
    ),
    "circuit breaker open": (
        "The workers of this queue group keep failing, so it gets no messages until the pause is over. Check the "
        "workers."
    ),
    "dead letters wait": (
        "They cannot be sent to their topic or exchange; see 'detail'. They are kept, and sending is retried."
    ),
    "delayed messages wait": (
        "They are due, but a queue rejects them; see 'reason'. They are kept, and offered to that queue again."
    ),
    "an entry would be too large for the other nodes": (
        "A queue call was rejected because of its size. Acknowledge or reject fewer messages at once."
    ),
    "too many messages wait for others of their key": (
        "One message blocks all later messages with its key. Check the workers that hold it."
    ),
    "a queue needs a record that cannot be read: the log stays": (
        "Nothing is removed from this partition until the record can be read. Stop this node and run 'raftmq verify' "
        "on its data directory."
    ),
    "no more records are held for queues": (
        "Old records stay in the log until the queue's workers have processed some of them. Let the workers catch up, "
        "or redrive or drop the dead letters."
    ),
    "records of a queue group are in no state, or in two": (
        "This is a bug in raftmq, or faulty memory. Please report it, and include this line."
    ),
    # -- bugs
    "a call failed with a bug": "The caller received an internal error. Please report it, and include this line.",
    "a kafka request failed with a bug": "The client's connection was closed. Please report it, and include this line.",
    "a topic with two replicas tolerates no node failure": (
        "A Kafka client has set min.insync.replicas=1, but a Raft group of two needs both replicas. The topic's "
        "partitions stop while one of their nodes is down. Create it with three replicas."
    ),
    "share group keeps its dead letters": (
        "A Kafka share group has subscribed to a topic for which its dead-letter config cannot apply. The dead letters "
        "stay in the queue group. Remove the cause, and set errors.deadletterqueue.topic.name again."
    ),
    "a page failed with a bug": (
        "A metrics or health check request could not be served. Please report it, and include this line."
    ),
    "a port cannot be served": (
        "The listener's code is loaded for its first client, and that failed. If raftmq was upgraded or removed since "
        "this node started, restart the node. Otherwise please report it, and include this line."
    ),
    "log lines were dropped: nobody took them": "The process that reads this log did not keep up.",
}
"""Maps the event of a warning or error to the advice that is added to its log line."""
