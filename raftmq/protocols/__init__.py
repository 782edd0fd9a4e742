"""The front ends for Kafka, AMQP and SQS clients, which translate into broker calls. See README.md."""
