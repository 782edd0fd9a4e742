"""The mapping between AMQP messages and the records of a topic."""
