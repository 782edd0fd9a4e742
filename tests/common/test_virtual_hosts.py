"""The mapping between AMQP names in virtual hosts and the broker's names."""

import random
import re

import pytest

from raftmq.common.auth.acl_rules import NAME_MAX, is_internal_topic_name
from raftmq.common.virtual_hosts import DEFAULT_VHOST, VirtualHost, local_name, name_in_same_vhost, prefix_of


@pytest.mark.parametrize(
    ("vhost", "name", "expected"),
    [
        ("/", "orders", "orders"),
        ("", "w1@host", "w1_x40_host"),
        ("/", "live~orders", "live_x7e_orders"),
        ("/", "__groups", "_x5f__groups"),
        ("live", "orders", "live~orders"),
        ("live", "", ""),
        ("/eu", "a~b", "_x2f_eu~a_x7e_b"),
        ("__raftmq", "a", "_x5f__raftmq~a"),
    ],
)
def test_amqp_names_map_to_escaped_broker_names_per_virtual_host(vhost: str, name: str, expected: str) -> None:
    assert VirtualHost(vhost).broker_name(name) == expected


def test_random_amqp_names_always_map_to_broker_names_inside_their_own_virtual_host() -> None:
    rng = random.Random(1)

    def text() -> str:
        return "".join(rng.choices(["a", "~", "/", ".", "_", "é", "*", "live", "__raftmq"], k=rng.choice([1, 3, 120])))

    for _ in range(2_000):
        vhost = rng.choice([DEFAULT_VHOST, VirtualHost(text())])
        name = text()
        key = vhost.broker_name(name)
        assert re.fullmatch(r"([\w.-]+~)?[\w.-]+", key, re.ASCII)
        assert len(key) <= NAME_MAX
        assert not is_internal_topic_name(key)
        assert prefix_of(key) == vhost.prefix
        assert DEFAULT_VHOST.contains(key) == (vhost == DEFAULT_VHOST)
        assert vhost.broker_name(local_name(key)) == name_in_same_vhost(key, name) == key
