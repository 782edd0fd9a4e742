"""The Amazon SQS and SNS front end. An SQS queue is a topic with the queue group "sqs"."""
