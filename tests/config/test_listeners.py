"""Named listeners are validated against the cluster's security, and advertise their own addresses."""

from __future__ import annotations

import pytest

from raftmq.common.ids import NodeId
from raftmq.config import Address, ClusterConfig, ConfigError, dump, parse
from raftmq.config.risky_settings import find_risky_settings

SECURED = "tls:\npermissions:"


def with_listener(listener: str, sections: str = "", second: str = "{}") -> ClusterConfig:
    return parse(
        f"cluster: c\n{sections}\nnodes:\n"
        f"  - &node {{id: 1, client_port: 1, peer_port: 2, http_port: 3, data: a, listeners: {{out: {listener}}}}}\n"
        f"  - {{<<: *node, id: 2, host: 127.0.0.2, listeners: {second}}}\n"
    )


@pytest.mark.parametrize(
    ("listener", "sections", "message"),
    [
        ("{}", "", "listeners.out: a listener needs at least one port"),
        ("{kafka_port: 2}", "", "listeners.out.kafka_port: 2 is already used"),
        ("{kafka_prot: 9}", "", "did you mean 'kafka_port'?"),
        ("{amqp_port: 9, advertised_kafka_port: 9}", "", "has no 'kafka_port'"),
        ("{kafka_port: 9, advertised_host: 0.0.0.0}", "", "put it under 'bind'"),
        ("{kafka_port: 9, bind: '::'}", "", "listeners.out.bind: :: is open to the network"),
        ("{kafka_port: 9, tls: true}", "", "requires the cluster's 'tls' section"),
        ("{kafka_port: 9, tls: false}", "tls:", "add 'permissions'"),
        ("{kafka_port: 9, certificate: a.pem}", SECURED, "must be set together"),
        ("{kafka_port: 9, tls: false, client_certificates: true}", SECURED, "contradicts 'tls: false'"),
        ("{kafka_port: 9, allow_plain_text_passwords: true}", SECURED, "requires 'tls: false'"),
        ("{kafka_port: 9, tls: false, allow_plain_text_passwords: true}", "", "checked only with the sections"),
    ],
)
def test_contradictory_listener_settings_are_rejected(listener: str, sections: str, message: str) -> None:
    with pytest.raises(ConfigError) as raised:
        with_listener(listener, sections)
    assert message in str(raised.value)


def test_each_node_advertises_its_own_listener_address() -> None:
    config = with_listener(
        "{kafka_port: 9}", second="{out: {kafka_port: 9, advertised_host: b, advertised_kafka_port: 8}}"
    )
    node = config.node(1)
    assert [node.advertised_address("out", "kafka_port", NodeId(other)) for other in (1, 2, 3)] == [
        Address("127.0.0.1", 9),
        Address("b", 8),
        None,
    ]
    assert node.advertised_address("out", "client_port", NodeId(1)) is None
    assert parse(dump(config)) == config


@pytest.mark.parametrize(
    ("listener", "second", "warning"),
    [
        ("{amqp_port: 9, tls: false, allow_plain_text_passwords: true}", "{}", "can read the passwords"),
        ("{kafka_port: 9}", "{}", "node 2 lacks this port"),
        ("{kafka_port: 9}", "{out: {kafka_port: 9, advertised_host: 127.0.0.1}}", "advertise the same address"),
    ],
)
def test_config_warns_of_plaintext_passwords_missing_ports_or_duplicate_addresses_in_listeners(
    listener: str, second: str, warning: str
) -> None:
    (found,) = (line for line in find_risky_settings(with_listener(listener, SECURED, second)) if ".listeners." in line)
    assert warning in found
