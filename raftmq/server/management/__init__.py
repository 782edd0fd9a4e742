"""The read-only part of RabbitMQ's management HTTP API, which Flower, KEDA and health checks use.

routes    the paths, authentication and errors
view      what one caller may see of the cluster
listing   filtering, sorting, pagination and the JSON encoding of lists
queues    queues with their message counts
topology  exchanges, bindings, policies and the definitions export
status    the overview, virtual hosts, nodes, connections and health checks

Responses have a subset of RabbitMQ's fields. They never contain message bodies, users' secrets or permissions.
"""
