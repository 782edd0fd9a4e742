"""Decides the events that delete a virtual host with everything in it. This module does no I/O."""

from __future__ import annotations

from raftmq.common.auth.acl_rules import ANY_NAME, Rule, Rules, all_rules
from raftmq.common.virtual_hosts import DEFAULT_VHOST, VirtualHost, local_name
from raftmq.core.metadata import virtual_hosts
from raftmq.core.metadata.acls import RulesSet
from raftmq.core.metadata.cross_protocol_queues import DELAYED_MESSAGES
from raftmq.core.metadata.events import Event, TopicDeleted
from raftmq.core.metadata.exchanges import ExchangeDeleted
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.policies import PolicyDeleted
from raftmq.errors import InvalidArgument, NotFound, PreconditionFailed


def delete_virtual_host(image: MetadataImage, name: str, *, force: bool) -> list[Event]:
    """Delete a virtual host with its policies and allow rules.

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
    policies = [
        PolicyDeleted(name, policy.name, policy.is_operator) for policy in image.ranked_policies.get(vhost.prefix, ())
    ]
    return [
        *map(ExchangeDeleted, exchanges),
        *map(TopicDeleted, topics),
        *policies,
        *_delete_vhost_acl_rules(image.rules, vhost),
        virtual_hosts.VirtualHostDeleted(name),
    ]


def _delete_vhost_acl_rules(rules: Rules, vhost: VirtualHost) -> list[RulesSet]:
    """Remove what rules allow for the names in a virtual host.

    Denials stay, because a deletion must not give anyone more access. A permission on "*" or a token's role also covers
    a later virtual host of the same name.
    """
    changed = tuple(
        Rule(*rule.key, deny=rule.deny)
        for rule in all_rules(rules)
        if rule.allow and rule.name != ANY_NAME and rule.applies_to_vhost(vhost.prefix)
    )
    return [RulesSet(changed)] if changed else []
