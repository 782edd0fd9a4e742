"""The AMQP 0-9-1 front end, for RabbitMQ clients. README.md describes its design."""
