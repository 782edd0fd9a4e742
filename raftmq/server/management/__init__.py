"""RabbitMQ's management HTTP API, for monitoring tools, ``rabbitmqadmin``, Terraform and frameworks.

api                 authenticates and checks requests, and reports errors
routes              maps methods and paths to handlers
cluster_view        what one caller may see of the cluster
pagination          filtering, sorting, pagination and the JSON encoding of lists
queues              queues with their message counts
topology            exchanges, bindings, policies and the definitions export
connections         connections, channels and consumers
users               users, and their ACLs as permissions
status              the overview, virtual hosts and nodes
health              health checks
write_requests      the bodies and replies of requests that change something
topology_writes     declares and deletes queues, exchanges and bindings, over a direct AMQP connection
messages            publishes and gets messages, over a direct AMQP connection
definition_writes   changes virtual hosts, users, permissions and policies, and imports definitions

Responses have a subset of RabbitMQ's fields. They never contain users' secrets.
"""
