"""Finds the topics that receive dead letters, from the settings of the work queues (queue groups) that send them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.virtual_hosts import local_name, name_in_same_vhost
from raftmq.core.exchanges import Router
from raftmq.core.metadata.exchanges import ExchangeKind
from raftmq.core.metadata.image import MetadataImage, TopicRecord
from raftmq.core.metadata.queue_groups import QueueGroupRecord

AMQP_DEFAULT_EXCHANGE = "amq.default"
"""The exchange that routes to the queue named by the routing key. The metadata has no bindings for it."""


@frozen
class DeadLetterSource:
    """A work queue (queue group) that sends its dead letters to another topic."""

    topic: TopicRecord
    group: QueueGroupRecord


class DeadLetterQueues:
    """An index of the dead-letter queues in one metadata image.

    If dead letters keep their own routing keys or are routed by headers, all topics that the exchange reaches count.
    """

    def __init__(self, image: MetadataImage) -> None:
        self.image = image
        self._router = Router(image.exchanges)
        by_route = defaultdict[tuple[str, str, str], list[DeadLetterSource]](list)
        for group in image.queue_groups.values():
            settings = group.settings
            topic = image.topic_by_id(group.topic_id)
            route = (settings.dead_letter_topic, settings.dead_letter_exchange, settings.dead_letter_routing_key)
            if any(route) and topic is not None:
                by_route[route].append(DeadLetterSource(topic, group))
        # Lists are shared, because a thousand queues may have one exchange that leads to a thousand others.
        self._sources = defaultdict[str, list[list[DeadLetterSource]]](list)
        for (name, exchange, key), sources in by_route.items():
            for destination in (name,) if name else self._destinations(exchange, key):
                self._sources[destination].append(sources)

    def sources(self, topic: str) -> Iterator[DeadLetterSource]:
        """Yield the work queues (queue groups) of other topics whose dead letters can arrive in `topic`."""
        return (source for shared in self._sources.get(topic, ()) for source in shared if source.topic.name != topic)

    def _destinations(self, exchange: str, key: str) -> Iterable[str]:
        exchanges = self.image.exchanges
        if local_name(exchange) == AMQP_DEFAULT_EXCHANGE and exchange not in exchanges:
            return (name_in_same_vhost(exchange, key),) if key else ()
        may_use_headers = (ExchangeKind.HEADERS, ExchangeKind.CONSISTENT_HASH)
        if key and exchange in exchanges and exchanges[exchange].kind not in may_use_headers:
            return self._router.route(exchange, key).topics
        topics = dict[str, None]()
        reached = {exchange}
        pending = [exchange]
        while pending:
            if (record := exchanges.get(pending.pop())) is not None:
                topics.update((binding.topic, None) for binding in record.bindings if binding.topic)
                further = {record.effective_alternate, *(binding.exchange for binding in record.bindings)} - reached
                reached |= further
                pending += sorted(further)
        return topics
