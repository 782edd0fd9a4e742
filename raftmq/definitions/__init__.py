"""Makes a cluster have a list of resources, such as topics, queues, exchanges, users and ACLs.

resources      a resource, with the request that creates it
passwords      the password of a user
inventory      lists the resources that a cluster has
apply          compares resources with a cluster, and creates those that are missing
updates        previews and changes the settings of an existing resource
bulk_creation  creates many resources with few or concurrent requests

The package uses only the broker's API, so that both nodes and clients can call it. ``raftmq.server.definitions`` reads
resources from files.

A resource that exists with other settings is reported, and changed only on request: a shorter retention or a lower
limit would delete records, and a node with an outdated file would undo an operator's change. No resource is deleted.
"""
