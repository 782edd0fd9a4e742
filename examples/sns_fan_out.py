"""Fan-out by SNS and SQS, with boto3 as it is: billing gets every order, and shipping those that have weight.

    Publish ──> topic "shop" ──┬──────────────────────> queue "billing", as it was published
                               └── weight above 0 ────> queue "shipping", in SNS's envelope

Run it against an unsecured cluster: python examples/sns_fan_out.py http://127.0.0.1:9901
"""

from __future__ import annotations

import json
import sys

import boto3

SUBSCRIPTIONS = {
    "billing": {"RawMessageDelivery": "true"},
    "shipping": {"FilterPolicy": json.dumps({"weight": [{"numeric": [">", 0]}]}), "FilterPolicyScope": "MessageBody"},
}


def main(endpoint: str) -> dict[str, list[str]]:
    """Publishes two orders; returns what each queue has got."""
    session = boto3.Session("any", "thing", region_name="us-east-1")  # a secured cluster needs an access key
    sns, sqs = (session.client(service, endpoint_url=endpoint) for service in ("sns", "sqs"))
    topic = sns.create_topic(Name="shop")["TopicArn"]
    urls = {name: sqs.create_queue(QueueName=name)["QueueUrl"] for name in SUBSCRIPTIONS}
    for name, attributes in SUBSCRIPTIONS.items():
        arn = sqs.get_queue_attributes(QueueUrl=urls[name], AttributeNames=["QueueArn"])["Attributes"]["QueueArn"]
        sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=arn, Attributes=attributes)

    for order in ({"item": "socks", "weight": 80}, {"item": "voucher", "weight": 0}):
        sns.publish(TopicArn=topic, Message=json.dumps(order))

    got: dict[str, list[str]] = {name: [] for name in urls}
    for name, url in urls.items():
        for message in sqs.receive_message(QueueUrl=url, MaxNumberOfMessages=10, WaitTimeSeconds=20)["Messages"]:
            text = message["Body"] if name == "billing" else json.loads(message["Body"])["Message"]
            got[name].append(json.loads(text)["item"])
            sqs.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])
    return got


if __name__ == "__main__":
    print(main(sys.argv[1] if len(sys.argv) > 1 else "http://127.0.0.1:9901"))
