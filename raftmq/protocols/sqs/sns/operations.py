"""The table of SNS operations, which have the same signature as those of SQS, and the mapping to SNS's errors."""

from __future__ import annotations

from collections.abc import Mapping

from raftmq import errors
from raftmq.errors import RaftmqError
from raftmq.protocols.sqs.errors import SqsError, format_value, to_sqs_error
from raftmq.protocols.sqs.operations import Operation
from raftmq.protocols.sqs.sns import publish as publishing
from raftmq.protocols.sqs.sns import subscriptions, topics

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
"""The SNS error name and HTTP status for each SQS error name."""


def unsupported_action_error(action: str) -> SqsError:
    return SqsError(
        "InvalidAction", f"{format_value(action)} is not supported. raftmq's SNS has only topics and SQS subscriptions."
    )


def to_sns_error(error: SqsError | RaftmqError, action: str) -> SqsError:
    """Translate an error to the one that an SNS client receives."""
    if isinstance(error, errors.UnknownExchange):
        if action.endswith("Resource"):
            return SqsError("ResourceNotFound", "Resource does not exist", 404)
        return SqsError("NotFound", "Topic does not exist", 404)
    if isinstance(error, errors.UnknownBinding):
        return SqsError("NotFound", "Subscription does not exist", 404)
    if isinstance(error, errors.UnknownTopic):
        return SqsError("InvalidParameter", "Invalid parameter: Endpoint: there is no such queue")
    sqs_error = to_sqs_error(error)
    name, status = _NAMES.get(sqs_error.name, (sqs_error.name, sqs_error.status))
    return SqsError(name, sqs_error.text, status)
