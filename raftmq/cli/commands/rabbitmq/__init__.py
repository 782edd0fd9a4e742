"""``raftmq rabbitmq`` migrates definitions and messages from RabbitMQ.

definitions.py       parses and validates the file that RabbitMQ exports
topology_import.py   creates the objects in a plan that the cluster does not have yet
amqp_consumer.py     consumes a queue from an AMQP 0-9-1 broker
message_transfer.py  moves the messages from that queue to a topic

The translation into an import plan is in ``server.definitions.rabbitmq``, because a starting node uses it too.
"""
