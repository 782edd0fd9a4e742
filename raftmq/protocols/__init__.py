"""The front ends for Kafka, AMQP and SQS clients. Each translates its protocol into calls to the broker."""
