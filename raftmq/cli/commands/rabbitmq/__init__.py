"""``raftmq rabbitmq`` migrates definitions and messages from RabbitMQ.

definitions.py       parses and validates the file that RabbitMQ exports
policies.py          finds the policy that applies to a queue or an exchange, without I/O
plan.py              translates definitions into an import plan and lists what is skipped, without I/O
importing.py         creates the objects in a plan that the cluster does not have yet
amqp_consumer.py     consumes a queue from an AMQP 0-9-1 broker
message_transfer.py  moves the messages from that queue to a topic
"""
