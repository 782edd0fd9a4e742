"""Amazon SNS at the port of SQS: a topic is a fanout exchange, and the subscription of a queue a binding.

labels         names of resources, and the attributes that exchanges and bindings keep in their labels
filters        filter policies
messages       what is published, and what a queue gets of it
topics, subscriptions, publishing    the operations
operations     all of them by name, and errors in SNS's words
"""
