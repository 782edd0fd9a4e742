"""AMQP 0-9-1 at a port of its own: for programs that were written for RabbitMQ. README.md has the picture."""
