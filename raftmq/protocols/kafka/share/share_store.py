"""Creates, configures and deletes share groups and the queue groups that they consist of."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

import structlog

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import Operation, Resource
from raftmq.common.auth.principals import Caller
from raftmq.core.metadata import queue_groups
from raftmq.core.metadata.cross_protocol_queues import PROTOCOL_GROUPS
from raftmq.core.metadata.image import MetadataImage, TopicRecord
from raftmq.core.metadata.queue_groups import QueueGroupRecord, SetQueueGroup
from raftmq.core.metadata.share_groups import ShareGroupConfig, ShareGroupSet, queue_groups_of, share_group
from raftmq.core.records.state_machine import TopicKind
from raftmq.errors import InvalidArgument, NotFound, NotReady, PermissionDenied, UnknownTopic
from raftmq.node.client_context import NodeAccess, settings_to_proto
from raftmq.protocols.kafka.session import KafkaSession
from raftmq.protocols.kafka.share import share_configs
from raftmq.protocols.kafka.share.share_configs import DEAD_LETTER_TOPIC, LOCK_DURATION
from raftmq.settings import QueueSettings
from raftmq.v1 import groups_pb2, queue_pb2

_log = structlog.get_logger(__name__)

CHANGE_WITHIN_MS = 5_000
CHANGE_ATTEMPTS = 10

_Change = tuple[ShareGroupSet, Mapping[str, QueueSettings]]
"""The new record of a share group, and the settings of the queue groups to create, by topic."""


def check_name(name: str) -> None:
    """Raise InvalidArgument unless a share group can have this name."""
    queue_groups.check_group_name(name)
    if name in PROTOCOL_GROUPS:
        raise InvalidArgument(f"the group name {name} is reserved for the clients of that protocol", field="group")


class ShareGroupStore:
    """Reads this node's metadata, and changes it through the controller. All methods can raise RaftmqError."""

    def __init__(self, node: NodeAccess, lock_ms: int) -> None:
        self._node = node
        self._default_configs = share_configs.DEFAULTS | {LOCK_DURATION: str(lock_ms)}

    @property
    def image(self) -> MetadataImage:
        return self._node.cluster.image

    def get(self, name: str) -> ShareGroupSet:
        return share_group(self.image, name)

    def _effective_configs(self, group: ShareGroupSet) -> dict[str, str]:
        return self._default_configs | share_configs.explicit_configs(group)

    def queue_groups(self, name: str) -> dict[str, QueueGroupRecord]:
        return queue_groups_of(self.image, self.get(name))

    def _configured_queue_groups(self, name: str) -> dict[str, QueueGroupRecord]:
        """Return the queue groups to which a share group's configs apply. They include those that it has not joined in
        this cluster, because a mirror has copied them or an operator has created them with the kind "share".
        """
        image = self.image
        named = (group for group in image.queue_groups.values() if group.name == name and group.settings.is_share)
        groups_by_topic = {image.topic_names[group.topic_id]: group for group in named}
        return {
            topic: group for topic, group in sorted(groups_by_topic.items()) if self.topic(topic)
        } | self.queue_groups(name)

    def topic(self, name: str) -> TopicRecord | None:
        """Return a topic that share groups can consume. A mirrored one is left to the mirror until its promotion."""
        topic = self.image.topics.get(name)
        return topic if topic and topic.kind is TopicKind.RECORDS and not topic.mirror_source else None

    async def refresh(self) -> None:
        """Wait until this node's metadata has all changes that were committed before this call."""
        if not await self._node.cluster.catch_up(CHANGE_WITHIN_MS):
            raise NotReady("this node cannot confirm the state of share groups: the controller is unreachable")

    async def _update_with_retries(self, name: str, change_of: Callable[[ShareGroupSet], _Change]) -> _Change:
        for _ in range(CHANGE_ATTEMPTS):
            current = self.get(name)
            change = change_of(current)
            if await self._node.compare_and_set_share_group(current, *change, CHANGE_WITHIN_MS):
                return change
        raise NotReady(f"other requests keep changing share group {name}: try again")

    # -- topics ------------------------------------------------------------------------------------------------------

    async def add_topics(self, name: str, topics: Collection[str], session: KafkaSession) -> Collection[str]:
        """Create the share group if it is missing, and add those of `topics` that exist. Return the topics whose queue
        groups were created. The caller must have checked that the client may read the group and the topics.
        """
        record = self.get(name)
        present = self.queue_groups(name)
        has_all = all(topic in present or not self.topic(topic) for topic in topics)
        if record.exists and has_all and not record.idle_ms:
            return ()

        def change_of(current: ShareGroupSet) -> _Change:
            added = [topic for topic in topics if self.topic(topic)]
            missing = [topic for topic in added if self._node.find_queue_group(topic, name) is None]
            names = tuple(sorted({*queue_groups_of(self.image, current), *added}))
            group = replace(current, exists=True, topics=names, idle_ms=0)
            return group, {topic: self._initial_settings(group, topic, session) for topic in missing}

        return (await self._update_with_retries(name, change_of))[1].keys()

    def _initial_settings(self, group: ShareGroupSet, topic: str, session: KafkaSession) -> QueueSettings:
        """Return the settings of a new queue group, which keeps its dead letters if it cannot copy them."""
        settings = replace(share_configs.initial_settings(self._effective_configs(group), topic), kind="share")
        if not (destination := settings.dead_letter_topic):
            return settings
        try:
            if (authorizer := session.node.authorizer) is not None:
                user = Caller.user(group.dead_letter_user)
                rights = authorizer.permissions.allowed_operations
                may_read = rights(user, Resource.TOPIC, topic) & Operation.READ
                if not (may_read and rights(user, Resource.TOPIC, destination) & Operation.WRITE):
                    raise PermissionDenied(f"{user} may not read the topic, or may not write to {destination}")
            queue_groups.set_group(self.image, SetQueueGroup(topic, group.name, settings))
        except (PermissionDenied, InvalidArgument, UnknownTopic) as error:
            _log.warning("share group keeps its dead letters", queue=group.name, topic=topic, reason=error.message)
            return replace(settings, dead_letter_topic="", dead_letter_remove=False)
        return settings

    async def delete_queue_group(self, name: str, topic: str, session: KafkaSession) -> None:
        await session.call(rpc_methods.DELETE_GROUP, queue_pb2.DeleteGroupRequest(topic=topic, group=name))

    async def delete(self, name: str, session: KafkaSession) -> None:
        """Delete a share group with its queue groups, if the client may delete them all. Its configs stay."""
        await self.refresh()
        topics = self.queue_groups(name)
        if not all(session.may_see(Resource.TOPIC, topic) for topic in topics):
            raise PermissionDenied(f"{session.caller} may not describe all topics of share group {name}")
        for topic in topics:
            with suppress(NotFound):  # another request has deleted it
                await self.delete_queue_group(name, topic, session)
        change = self._update_with_retries(name, lambda current: (current.as_deleted(), {}))
        audited_as = groups_pb2.DeleteConsumerGroupRequest(group=name)
        await session.with_audit(rpc_methods.DELETE_CONSUMER_GROUP, audited_as, change)

    async def try_replace(self, current: ShareGroupSet, group: ShareGroupSet) -> bool:
        """Replace the record of a share group, and return False if it is no longer `current`."""
        return await self._node.compare_and_set_share_group(current, group, {}, CHANGE_WITHIN_MS)

    # -- configs -----------------------------------------------------------------------------------------------------

    async def describe_configs(self, name: str, session: KafkaSession) -> list[dict[str, Any]]:
        if not session.may_see(Resource.GROUP, name):
            raise PermissionDenied(f"{session.caller} may not describe group {name[:100]!r}")
        await self.refresh()
        in_force = [group.settings for group in self._configured_queue_groups(name).values()]
        return share_configs.describe(self.get(name), self._default_configs, in_force)

    async def alter_configs(
        self, name: str, changes: Mapping[str, str | None], session: KafkaSession, *, validate_only: bool
    ) -> None:
        """Change configs, and apply them to the group's queue groups as the client. None restores a default.

        The queue groups come first, so a request that has failed half-way can be repeated.
        """
        check_name(name)
        request = queue_pb2.SetGroupRequest(group=name)
        request.settings.dead_letter_topic = changes.get(DEAD_LETTER_TOPIC) or ""
        session.authorize(rpc_methods.SET_GROUP, request)
        for config, value in changes.items():
            share_configs.check(config, value)
        await self.refresh()
        if request.settings.dead_letter_topic:
            self._node.topic(request.settings.dead_letter_topic, DEAD_LETTER_TOPIC)

        def change_of(current: ShareGroupSet) -> _Change:
            values = sorted({**share_configs.explicit_configs(current), **changes}.items())
            configs = tuple(ShareGroupConfig(config, value) for config, value in values if value is not None)
            user = session.caller.name if DEAD_LETTER_TOPIC in changes else current.dead_letter_user
            return replace(current, configs=configs, dead_letter_user=user), {}

        current_values = share_configs.explicit_configs(self.get(name))
        named = [config for config, value in changes.items() if value is not None or config in current_values]
        group, _ = change_of(self.get(name))
        await self._configure_queue_groups(group, named, session, validate_only=True)
        if not validate_only:
            await self._configure_queue_groups(group, named, session)
            group, _ = await session.with_audit(
                rpc_methods.SET_GROUP, request, self._update_with_retries(name, change_of)
            )
            await self._configure_queue_groups(
                group, named, session
            )  # to the queue groups that members have created meanwhile

    async def _configure_queue_groups(
        self, group: ShareGroupSet, configs: Collection[str], session: KafkaSession, *, validate_only: bool = False
    ) -> None:
        for topic, queue_group in self._configured_queue_groups(group.name).items():
            settings = share_configs.apply_configs(
                self._effective_configs(group), configs, topic, queue_group.own_settings
            )
            if settings == queue_group.own_settings:
                continue
            if not session.may_see(Resource.TOPIC, topic):
                raise PermissionDenied(f"{session.caller} may not describe all topics of share group {group.name}")
            request = queue_pb2.SetGroupRequest(
                topic=topic,
                group=group.name,
                settings=settings_to_proto(settings),
                expected_version=queue_group.version,
                validate_only=validate_only,
            )
            await session.call(rpc_methods.SET_GROUP, request)
