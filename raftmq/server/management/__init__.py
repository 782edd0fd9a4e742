"""The read-only part of RabbitMQ's management HTTP API, which Flower, KEDA and health checks use.

routes        the paths, authentication and errors
cluster_view  what one caller may see of the cluster
pagination    filtering, sorting, pagination and the JSON encoding of lists
queues        queues with their message counts
topology      exchanges, bindings, policies and the definitions export
connections   connections, channels and consumers
users         users, and their ACLs as permissions
status        the overview, virtual hosts and nodes
health        health checks

Responses have a subset of RabbitMQ's fields. They never contain message bodies or users' secrets.
"""
