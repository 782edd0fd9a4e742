"""Amazon SNS, served on the SQS port. A topic is a fanout exchange, and a queue's subscription is a binding.

operations                      the table of operations, and SNS's error names
topics, subscriptions, publish  the operations
exchange_mapping                ARNs, and the attributes stored in the labels of exchanges and bindings
filters                         filter policies
messages                        published messages, and the JSON envelope that queues receive
"""
