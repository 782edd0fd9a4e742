"""``raftmq rabbitmq``: moving from RabbitMQ.

definitions.py  the file that RabbitMQ exports, read and checked
policies.py     which policy holds for a queue or an exchange, and what it changes. Pure
plan.py         what definitions are in raftmq's terms, and what is left out. Pure
importing.py    makes what a plan has and the cluster lacks
source.py       takes the messages of a queue from a broker that speaks AMQP 0-9-1
moving.py       from there to a topic
"""
