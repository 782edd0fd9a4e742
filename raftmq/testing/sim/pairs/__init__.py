"""A simulation workload that combines several broker features on one topic, and a model that checks the results.

A run of this workload is called a *pair run*, because its seed draws at least one pair of features.

``feature_catalog``    the list of features, and the pairs that raftmq rejects
``feature_selection``  draws the features of a seed
``shared_state``       the state that the clients of a run share
``consumers``          queue workers and members of a consumer group
``admin_operations``   what an operator does: add partitions, recreate the topic, move replicas, take a backup
``committed_logs``     the committed logs of the topic, including removed records and deleted topics
``invariants``         the properties P1 to P7; P8, progress, is part of ``runner``
``mirror``             mirrors the topic, promotes the copy, and checks the property P9
``runner``             the phases of a run, in the original cluster and in a restored one
``continuous_backup``  takes restore points in a faulty object store, and downloads one
``tiering``            the configuration and the faults of a tiered topic's object store
``restore``            builds a simulated cluster from a backup
"""
