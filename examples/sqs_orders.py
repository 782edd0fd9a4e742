"""Orders and their packers with boto3, as for Amazon SQS: only the endpoint says that it is raftmq. An order that fails
twice goes to a dead-letter queue, and is moved back when the stock is there again.

Run it against a cluster (pip install boto3): python examples/sqs_orders.py http://127.0.0.1:9901
"""

from __future__ import annotations

import json
import sys
from typing import Any

import boto3


def pack_next(orders: Any, stock: set[str]) -> None:
    """What a worker does in its loop."""
    for message in orders.receive_messages(WaitTimeSeconds=20, MessageAttributeNames=["All"]):
        if message.message_attributes["article"]["StringValue"] in stock:
            print("packed", message.body)
            message.delete()
        else:
            message.change_visibility(VisibilityTimeout=0)  # a real worker would let some time pass


def main(endpoint: str) -> None:
    sqs = boto3.resource(  # an unsecured cluster accepts any key
        "sqs", endpoint_url=endpoint, region_name="us-east-1", aws_access_key_id="any", aws_secret_access_key="any"
    )
    failed = sqs.create_queue(QueueName="sock-orders-failed")
    policy = {"deadLetterTargetArn": failed.attributes["QueueArn"], "maxReceiveCount": 2}
    orders = sqs.create_queue(QueueName="sock-orders", Attributes={"RedrivePolicy": json.dumps(policy)})
    orders.send_messages(
        Entries=[
            {
                "Id": str(number),
                "MessageBody": f"order {number}",
                "MessageAttributes": {"article": {"DataType": "String", "StringValue": article}},
            }
            for number, article in enumerate(("wool", "silk", "wool"), start=1)
        ]
    )
    for _ in range(4):
        pack_next(orders, {"wool"})
    orders.receive_messages(WaitTimeSeconds=1)  # moves the failed order, instead of delivering it a third time
    for letter in failed.receive_messages(WaitTimeSeconds=20, VisibilityTimeout=0):
        print("gave up", letter.body)
    sqs.meta.client.start_message_move_task(SourceArn=failed.attributes["QueueArn"])
    pack_next(orders, {"wool", "silk"})
    orders.delete()
    failed.delete()


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else "http://127.0.0.1:9901")
