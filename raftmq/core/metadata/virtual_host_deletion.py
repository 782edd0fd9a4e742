"""Decides the events that delete a virtual host with its queues and exchanges. This module does no I/O."""

from __future__ import annotations

from raftmq.common.virtual_hosts import DEFAULT_VHOST, local_name
from raftmq.core.metadata import virtual_hosts
from raftmq.core.metadata.cross_protocol_queues import DELAYED_MESSAGES
from raftmq.core.metadata.events import Event, TopicDeleted
from raftmq.core.metadata.exchanges import ExchangeDeleted
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.policies import PolicyDeleted
from raftmq.errors import InvalidArgument, NotFound, PreconditionFailed


def delete_virtual_host(image: MetadataImage, name: str, *, force: bool) -> list[Event]:
    """Delete a virtual host with its policies. ACL rules remain, as they do when a topic is deleted.

    Raises InvalidArgument, NotFound, or PreconditionFailed if `force` is False and the virtual host has topics, or
    exchanges other than the built-in ones.
    """
    vhost = virtual_hosts.find(image, name)
    if vhost is None:
        raise NotFound(f"there is no virtual host {name[:100]!r}", field="name")
    if vhost == DEFAULT_VHOST:
        raise InvalidArgument("the default virtual host '/' cannot be deleted", field="name")
    topics = sorted(topic.topic_id for key, topic in image.topics.items() if vhost.contains(key))
    exchanges = sorted(filter(vhost.contains, image.exchanges))
    declared = [key for key in exchanges if not local_name(key).startswith("amq.")]
    queues = len(topics) - (vhost.prefix + DELAYED_MESSAGES in image.topics)
    if (queues or declared) and not force:
        raise PreconditionFailed(
            f"virtual host {name!r} is not empty (queues: {queues}, exchanges: {len(declared)}): delete them "
            "first, or force the deletion",
            field="name",
        )
    policies = [PolicyDeleted(name, one.name, one.is_operator) for one in image.ranked_policies.get(vhost.prefix, ())]
    return [
        *map(ExchangeDeleted, exchanges),
        *map(TopicDeleted, topics),
        *policies,
        virtual_hosts.VirtualHostDeleted(name),
    ]
