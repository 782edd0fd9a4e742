"""Queue groups that remove acknowledged messages, on a compacted topic, on simulated nodes."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raftmq.common.settings_schema import Value
from raftmq.core.metadata.queue_groups import SetQueueGroup
from raftmq.core.metadata.topics import AlterTopic, CreateTopic
from raftmq.node.queues.request_types import SettleKind
from raftmq.settings import QueueSettings
from tests.node.controller.nodes import formed
from tests.support.replica.compacted_reading import GROUP, Table
from tests.support.replica.queue_calls import receive, settle, tokens_of
from tests.support.replica.queue_holding import TRIMMED_S, Queue

pytestmark = pytest.mark.extended

PRICES = {0: b"a", 1: b"b", 2: b"c"}
"""Values by key, which is also the offset."""


class Prices(Table, Queue):
    """One partition with a queue group."""

    def alter(self, **changes: Value) -> None:
        leader = self.leader()
        self.do(leader, self.at(leader).alter_topic(AlterTopic("orders", changes), 20_000))

    def add_group(self, settings: QueueSettings) -> None:
        leader = self.leader()
        self.do(leader, self.at(leader).queue_groups.set(SetQueueGroup("orders", "workers", settings), 10_000))

    def write_and_acknowledge(self) -> None:
        queues = self.node_core(self.lead).queues
        for key, value in PRICES.items():
            self.put(key, value)
            (token,) = tokens_of(self.do(self.lead, receive(queues, self.known)))
            self.do(self.lead, settle(queues, self.known, [token], SettleKind.ACK))
        self.pass_time(2 * TRIMMED_S)


@pytest.fixture
def prices() -> Iterator[Prices]:
    with formed(Prices()) as cluster:
        leader = cluster.leader()
        cluster.do(leader, cluster.at(leader).create_topic(CreateTopic("orders", 1, 3), 20_000))
        yield cluster


@pytest.mark.quick
def test_delete_on_ack_removes_nothing_while_the_topic_is_compacted(prices: Prices) -> None:
    prices.alter(cleanup_policy="compact")
    prices.add_group(QueueSettings(retention="delete_on_ack"))
    prices.write_and_acknowledge()
    assert prices.read(0) == PRICES
    prices.alter(cleanup_policy="delete")
    prices.until(lambda: prices.machine.log_start_offset == len(PRICES))


def test_enabling_compaction_later_keeps_acked_keys_for_new_consumer_groups(prices: Prices) -> None:
    prices.add_group(QueueSettings(retention="all_groups"))
    prices.alter(cleanup_policy="compact_delete", retention_ms=3_600_000)
    prices.write_and_acknowledge()
    assert prices.read(0) == PRICES
    assert prices.fetch(prices.lead, 0).bounds.group_start_offset == 0


def test_retention_for_all_groups_directs_new_groups_past_expired_records_first(prices: Prices) -> None:
    """Otherwise it could remove the records of a group that began after the coordinators were last polled."""
    prices.add_group(QueueSettings(retention="all_groups"))
    prices.alter(cleanup_policy="compact_delete", retention_ms=3_600_000)
    prices.write_and_acknowledge()
    positions = prices.node_core(prices.lead).maintenance.consumed_positions
    prices.alter(retention_ms=1_000)
    prices.until(lambda: prices.machine.log_start_offset > 0)
    assert positions.start(GROUP, prices.group(prices.lead, GROUP).node.term) == len(PRICES)


def test_delete_on_ack_removes_nothing_while_topic_settings_are_unknown(prices: Prices) -> None:
    prices.add_group(QueueSettings(retention="delete_on_ack"))
    prices.pass_time(1)
    prices.node_core(prices.lead).maintenance.clear_settings(GROUP)
    prices.write_and_acknowledge()
    assert prices.read(0) == PRICES


@pytest.mark.parametrize(
    "settings", [{"cleanup_policy": "compact", "max_compaction_lag_ms": 100}, {"retention_ms": 100}], ids=str
)
def test_records_stay_until_the_partition_has_registered_every_queue_group(
    prices: Prices, monkeypatch: pytest.MonkeyPatch, settings: dict[str, Value]
) -> None:
    prices.alter(**settings)
    with monkeypatch.context() as while_the_controller_has_no_leader:
        maintenance = prices.node_core(prices.lead).queue_maintenance
        while_the_controller_has_no_leader.setattr(maintenance, "_groups_of", lambda _: None)
        prices.add_group(QueueSettings(retention="delete_on_ack"))
        for value in PRICES.values():
            prices.put(0, value)
        prices.pass_time(2 * TRIMMED_S)
        assert not prices.machine.queues.groups
        assert prices.read(0) == PRICES
    prices.until(lambda: bool(prices.machine.queues.groups))
    queues = prices.node_core(prices.lead).queues
    tokens = tokens_of(prices.do(prices.lead, receive(queues, prices.known)))
    assert len(tokens) == len(PRICES)
    prices.do(prices.lead, settle(queues, prices.known, tokens, SettleKind.ACK))
    prices.until(lambda: prices.machine.log_start_offset > 0 or prices.machine.compaction_target is not None)
