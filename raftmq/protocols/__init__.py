"""The protocol front ends, which translate the requests of Kafka, AMQP and SQS clients into broker calls. See
README.md.
"""
