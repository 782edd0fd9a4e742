"""The operations of SNS, by name, which are called as those of SQS are; and errors as SNS's clients know them."""

from __future__ import annotations

from collections.abc import Mapping

from raftmq import errors
from raftmq.errors import RaftmqError
from raftmq.protocols.sqs.errors import Refusal, refusal_of, shown
from raftmq.protocols.sqs.operations import Operation
from raftmq.protocols.sqs.sns import publishing, subscriptions, topics

OPERATIONS: Mapping[str, Operation] = {
    "CreateTopic": topics.create_topic,
    "DeleteTopic": topics.delete_topic,
    "ListTopics": topics.list_topics,
    "GetTopicAttributes": topics.get_topic_attributes,
    "SetTopicAttributes": topics.set_topic_attributes,
    "ListTagsForResource": topics.list_tags_for_resource,
    "TagResource": topics.tag_resource,
    "UntagResource": topics.untag_resource,
    "Subscribe": subscriptions.subscribe,
    "Unsubscribe": subscriptions.unsubscribe,
    "ListSubscriptions": subscriptions.list_subscriptions,
    "ListSubscriptionsByTopic": subscriptions.list_subscriptions_by_topic,
    "GetSubscriptionAttributes": subscriptions.get_subscription_attributes,
    "SetSubscriptionAttributes": subscriptions.set_subscription_attributes,
    "Publish": publishing.publish,
    "PublishBatch": publishing.publish_batch,
}
_NAMES = {
    "InvalidParameterValue": ("InvalidParameter", 400),
    "MissingParameter": ("InvalidParameter", 400),
    "AccessDenied": ("AuthorizationError", 403),
    "RequestThrottled": ("Throttling", 400),
    "OverLimit": ("InvalidState", 400),
    "InternalFailure": ("InternalError", 500),
}
"""By SQS's names: SNS's, and the status."""


def not_offered(action: str) -> Refusal:
    return Refusal("InvalidAction", f"{shown(action)} is not offered: SNS has topics here, and queues that subscribe.")


def retold(error: Refusal | RaftmqError, action: str) -> Refusal:
    """What a client is told of `error`."""
    if isinstance(error, errors.UnknownExchange):
        if action.endswith("Resource"):
            return Refusal("ResourceNotFound", "Resource does not exist", 404)
        return Refusal("NotFound", "Topic does not exist", 404)
    if isinstance(error, errors.UnknownBinding):
        return Refusal("NotFound", "Subscription does not exist", 404)
    if isinstance(error, errors.UnknownTopic):
        return Refusal("InvalidParameter", "Invalid parameter: Endpoint: there is no such queue")
    refusal = refusal_of(error)
    name, status = _NAMES.get(refusal.name, (refusal.name, refusal.status))
    return Refusal(name, refusal.text, status)
