"""Environment variables and --set options override keys, and can replace the file."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from raftmq.cli.run_node import local_node_id
from raftmq.config import ClusterConfig, ConfigError, load, parse
from raftmq.config.default_paths import DEFAULT_CONFIG
from raftmq.config.loader import load_development
from raftmq.config.overrides import _keys, variables_without_prefix
from raftmq.config.validation import check

pytestmark = pytest.mark.extended

FILE = """
cluster: shop
nodes:
  - &node {id: 1, client_port: 9401, peer_port: 9501, http_port: 9601, data: n1, peer_overrides: {3: "a:1"}}
  - {<<: *node, id: 2, host: 127.0.0.2}
  - {<<: *node, id: 3, host: 127.0.0.3, peer_overrides: {}}
"""
OF_KUBERNETES_AND_CLIENTS = {
    "RAFTMQ_PORT": "tcp://10.0.0.1:9401",
    "RAFTMQ_PORT_9401_TCP_ADDR": "10.0.0.1",
    "RAFTMQ_SERVICE_HOST": "10.0.0.1",
    "RAFTMQ_SERVICE_PORT_KAFKA": "9092",
    "RAFTMQ_NODES_KAFKA_PORT": "tcp://10.0.0.2:9092",
    "RAFTMQ_TLS": "admin.pem",
    "RAFTMQ_USER": "billing",
    "RAFTMQ_BOOTSTRAP": "a:1",
}


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def loaded(*options: str, text: str | None = FILE, **variables: str) -> ClusterConfig:
    if text is not None:
        DEFAULT_CONFIG.write_text(text)
    with pytest.MonkeyPatch.context() as patch:
        for name, value in variables.items():
            patch.setenv(name, value)
        return load(DEFAULT_CONFIG, options)


def test_config_precedence_is_command_line_over_environment_and_per_node_over_all_nodes() -> None:
    config = loaded(
        "limits.max_topics=7",
        "nodes.kafka_port=9092",
        RAFTMQ_CFG_LIMITS="{max_topics: 5, max_partitions: 9}",
        RAFTMQ_CFG_LIMITS_MAX_TOPICS="6",
        RAFTMQ_CFG_NODES_2_KAFKA_PORT="9093",
    )
    assert (config.limits.max_topics, config.limits.max_partitions) == (7, 9)
    assert [node.kafka_port for node in config.nodes] == [9092, 9093, 9092]


def test_string_override_is_not_parsed_as_yaml() -> None:
    config = loaded("insecure=true", RAFTMQ_CFG_CLUSTER="010", RAFTMQ_CFG_NODES_BIND="::", RAFTMQ_CFG_NODES_RACK="no")
    assert (config.cluster, config.nodes[0].bind, config.nodes[0].rack) == ("010", "::", "no")


def test_config_override_for_one_node_does_not_affect_nodes_that_share_its_yaml_alias() -> None:
    config = loaded("nodes.1.peer_overrides.3=b:2")
    assert [str(node.peer_overrides[3]) for node in config.nodes[:2]] == ["b:2", "a:1"]


def test_environment_variables_of_kubernetes_and_clients_are_not_read_as_config_overrides() -> None:
    assert loaded(**OF_KUBERNETES_AND_CLIENTS) == parse(FILE)
    forgotten = {"RAFTMQ_LIMITS_MAX_TOPICS": "5"}
    assert list(variables_without_prefix(OF_KUBERNETES_AND_CLIENTS | forgotten)) == [
        ("RAFTMQ_LIMITS_MAX_TOPICS", "RAFTMQ_CFG_LIMITS_MAX_TOPICS")
    ]


def test_no_two_config_keys_share_an_environment_variable() -> None:
    names = ["_".join(map(str, key)) for key, _ in _keys(ClusterConfig, ["nodes", "1", *["x"] * 5])]
    assert "nodes_1_advertised_kafka_port" in names
    assert len(names) == len(set(names))


@pytest.mark.parametrize(
    ("name", "value", "message"),
    [
        ("LIMTS_MAX_TOPICS", "5", "did you mean RAFTMQ_CFG_LIMITS_MAX_TOPICS?"),
        ("KAFKA_PORT", "9092", "did you mean RAFTMQ_CFG_NODES_KAFKA_PORT?"),
        ("NODES_2_HSOT", "a", "did you mean RAFTMQ_CFG_NODES_2_HOST?"),
        ("QQQ", "a", "the sections and top-level keys are cluster, nodes"),
        ("NODES_4_HOST", "a", "RAFTMQ_CFG_NODES_4_HOST: there is no node 4"),
        ("NODES_2", "a", "a node's value must be a mapping"),
        ("NODES_2_KAFKA_PORT", "x", "should be a valid integer (set by RAFTMQ_CFG_NODES_2_KAFKA_PORT)"),
        ("LIMITS", "{a", "RAFTMQ_CFG_LIMITS: line 1"),
        ("NODES_BIND", "0.0.0.0", "is open to the network"),
    ],
)
def test_invalid_config_environment_variable_raises_a_config_error_with_the_reason(
    name: str, value: str, message: str
) -> None:
    with pytest.raises(ConfigError) as raised:
        loaded(**{f"RAFTMQ_CFG_{name}": value})
    assert message in str(raised.value)


def test_random_command_line_config_overrides_give_a_valid_config_or_a_config_error() -> None:
    rng = random.Random(1)
    keys = ["nodes", "nodes.1", "nodes.1.id", "nodes.id", "nodes.7.host", "nodes.peer_overrides.2", "tls", "tls.ca", ""]
    values = ["", "1", "[]", "[1]", "{}", "[{}]", "[{id: []}]", "{id: 2}", "null", "*a", "2026-13-01", "{1: 2}"]
    outcomes = set()
    for _ in range(300):
        options = [f"{rng.choice(keys)}={rng.choice(values)}" for _ in range(rng.randint(1, 3))]
        try:
            outcomes.add(type(rng.choice([load_development, lambda given: load(DEFAULT_CONFIG, given)])(options)))
        except ConfigError:
            outcomes.add(ConfigError)
    assert outcomes == {ClusterConfig, ConfigError}


def test_config_file_is_optional_if_environment_variables_define_the_nodes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {"CLUSTER": "shop", "TLS": "", "NODES_2_HOST": "mq2.shop", "NODES_1_HOST": "mq1.shop"}.items():
        monkeypatch.setenv(f"RAFTMQ_CFG_{name}", value)
    config = load(DEFAULT_CONFIG)
    assert [(node.id, node.peer_port, node.data) for node in config.nodes] == [
        (node_id, 9501, tmp_path / "data") for node_id in (1, 2)
    ]
    assert check(DEFAULT_CONFIG)[0] == config
    assert local_node_id(config, "MQ2") == 2
    with pytest.raises(ConfigError, match="does not identify one node"):
        local_node_id(config, "mq")
    with pytest.raises(ConfigError, match="No such file"):
        load("named.yml")


def test_config_file_is_required_if_the_config_overrides_define_no_nodes() -> None:
    with pytest.raises(ConfigError, match="No such file"):
        loaded("cluster=shop", "nodes.kafka_port=9092", text=None)


def test_dev_mode_config_binds_the_standard_kafka_amqp_and_sqs_ports_on_loopback() -> None:
    (node,) = load_development().nodes
    assert (node.bind_host, node.kafka_port, node.amqp_port, node.sqs_port) == ("127.0.0.1", 9092, 5672, 9324)
    assert load_development(["nodes.amqp_port=null"]).nodes[0].amqp_port is None
