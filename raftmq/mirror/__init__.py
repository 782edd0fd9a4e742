"""Copies topics continuously from a Kafka cluster or another raftmq cluster, and keeps every offset.

    Source ──records──> PartitionCopier, one per partition ──AppendMirrored──> Destination
       └────topics, settings, groups' positions──> Mirror, every few seconds ──────┘

A mirror stores nothing of its own. The end of each destination partition is its checkpoint, and every append is
conditional on it (``core.partition.mirror``). So a mirror may be killed at any moment, or run twice.

``source``            the interface of a source cluster, which ``kafka_source`` and ``raftmq_source`` implement
``destination``       the calls to the cluster that holds the mirrored topics
``batch_builder``     packs records and gaps into batches
``partition_copier``  copies one partition, and detects a truncated source
``offset_sync``       copies committed offsets
``runner``            finds topics, copies their settings and queue groups, and reports the lag
``promotion``         finds out what a promotion would leave behind
"""
