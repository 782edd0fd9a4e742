"""The Amazon SQS and SNS front end. An SQS queue is stored as a topic, and consumed through a work queue (queue group)
named "sqs".
"""
