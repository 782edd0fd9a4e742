"""Backups of a running cluster, and new clusters restored from backups.

``file_format``           the file formats: one file per partition, the metadata log, and a manifest
``job``                   reads the data from a running cluster, checks it and writes the backup
``stages``                the order in which the job reads the partitions (no I/O)
``partition_task``        the states that each partition passes through in a job
``log_copier``            copies one partition's log, past any lost tiered object
``destination``           what the job writes to: a directory, or a bucket
``bucket/``               continuous backup: restore points in an object store
``transaction_progress``  orders the steps of a transactional producer across all logs (no I/O)
``consistent_cut``        finds the index in each log at which all transactions are complete (no I/O)
``late_batches``          keeps the records after that index, so that no moving message is lost (no I/O)
``offline_reader``        reads the data from the disk of one stopped node instead
``backup_reader``         reads a backup and checks that it is complete
``lost_records``          bridges the gaps that lost tiered objects have left in its logs (no I/O)
``tier_repair``           stores lost tiered objects again from a backup
``restore_plan``          derives the new cluster's metadata from the old cluster's (no I/O)
``transaction_outcomes``  decides which of the transactions that are open in a backup are committed
``restore_log_fixups``    ends open transactions and removes group members in the restored logs
``restore_writer``        writes data directories for the nodes of the new cluster, while they are stopped
``committed_records``     reads the records that a consumer would see from a backup
``parquet_export``        writes them to a Parquet file

    running cluster ── raftmq.v1.Backup ───> job ──> files ──> backup_reader ──> restore_writer ──> data directories
                                                               restore_plan ────────┘

**Order and consistency.** First the backup reads the states of all partitions within a short time: the end of the log,
producers, message ids, queues. Then it copies each log up to the end recorded in the state. This may take long, but log
entries never change. The metadata is read last.

So a backup contains everything that was acknowledged before the backup began. Each partition also has the later records
that it held when it was read. References between partitions stay valid: offsets of consumer groups are read before the
records that they refer to, and the next ids in the metadata are higher than all ids in use. A message that moves from
one topic to another is in at least one of them; ``late_batches`` explains why.

**Transactions** span partitions, so states from different moments can disagree about them. The backup therefore rolls
the states forward to a consistent cut; ``consistent_cut`` explains why each transaction is then whole or absent. The
backup of a single disk has no later entries to roll forward with; ``transaction_outcomes`` describes the guarantees for
such backups, and for those of older releases.

**New disks.** A restored cluster is a new cluster. Its disks have ids that no disk had before. So no vote or
acknowledgement of an old disk counts in it, and it does not accept an old node that comes back. All replicas of a
partition begin with the same log, committed to its end; the last entry names the new replicas.
"""
