"""The controller: how nodes form a cluster, which are alive, what each must run, and where leaders belong.

``formation``         forms a cluster, exactly once, and finds the cluster that a node belongs to
``controller``        the group of the metadata on one node: decisions, registration
``producer_ids``, ``queue_groups``  producer ids and queue groups, from the controller's leader
``capacity``          whether the nodes can manage another topic
``control_loop``      registers, admits and fences nodes, and balances leaders, four times a second
``operation_driver``  moves replicas, by ``raft_group_admin``, which asks the leaders of Raft groups
``recovery``          recovers groups whose majority is lost for good
``reconciler``        creates and removes this node's replicas as the metadata says
``peers``             the addresses at which other nodes are dialled
``disk_epochs``       notices disks that were restored from an older copy
``quorum_watch``      logs that partitions can elect no leader, and which nodes are missing
"""
