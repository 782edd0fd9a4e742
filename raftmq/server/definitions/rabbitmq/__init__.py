"""Translates the definitions that RabbitMQ exports, for ``raftmq rabbitmq import`` and for a node that starts.

export_schema  the models of the file
import_plan    queues, exchanges and bindings
policies       policies
access_plan    users and permissions; name_patterns converts the permissions' regular expressions
"""
