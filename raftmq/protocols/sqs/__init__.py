"""The port for clients of Amazon SQS: their queues are topics with the queue group "sqs"."""
