"""``raftmq rabbitmq`` migrates definitions and messages from RabbitMQ.

definitions.py       parses and validates the file that RabbitMQ exports
topology_import.py   imports a virtual host, and reports the queues and exchanges that differ
policy_import.py     imports its policies
access_import.py     imports users and permissions
import_run.py        the state that these three share
amqp_consumer.py     consumes a queue from an AMQP 0-9-1 broker
message_transfer.py  moves the messages from that queue to a topic

A starting node imports such a file too. So ``raftmq.server.definitions`` translates it into resources, and
``raftmq.definitions`` creates them.
"""
