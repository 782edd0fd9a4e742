"""The definitions file: topics, queues, exchanges, users and ACLs that a cluster should have.

file_schema         the models of the file, and its validation
resource_loader     turns the file into resources, each with the request that creates it
rabbitmq_resources  does the same for a file in RabbitMQ's format, which the package rabbitmq translates
startup             applies the file that the configuration names when a node starts

``raftmq.mirror.state_catalog`` declares which kinds of state each format carries, and a test holds this package to it.

``raftmq.definitions`` applies the resources. A start creates each resource only once, because the cluster remembers
those that it has had.
"""
