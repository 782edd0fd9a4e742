"""Tests the ids, ports, directories and certificates that the processes of a host get."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftmq.common.ids import NodeId
from raftmq.common.tls import node_dns_name
from raftmq.common.tls.node_credentials import NodeTls
from raftmq.config import Address, ClusterConfig, ConfigError, dump, parse
from raftmq.config.certificates import secured_config


def hosts(*nodes: str, more: str = "") -> ClusterConfig:
    """Parse a file in which each node has the usual ports, and the keys in its text."""
    usual = "client_port: 9401, peer_port: 9501, http_port: 9601, kafka_port: 9092, data: /var/lib/raftmq"
    lines = "".join(f"  - {{{usual}, {node}}}\n" for node in nodes)
    return parse(f"cluster: c\ninsecure: true\n{more}\nnodes:\n{lines}")


def test_extra_broker_process_of_a_host_derives_its_node_id_ports_and_data_directory() -> None:
    listener = "listeners: {outside: {kafka_port: 19092, advertised_host: x.example, advertised_kafka_port: 443}}"
    config = hosts(f"id: 1, host: a, rack: r, processes: 3, {listener}", "id: 2, host: b", more="tls:")
    assert config.process_ids == (1, 2, 1001, 2001)
    process = config.node(2001)
    assert (process.parent, process.rack, process.siblings, process.peers) == (1, "r", (1, 1001), (1, 2, 1001))
    assert [address.port for address in process.bind_addresses] == [9403, 9503, 9603, 9094, 19094]
    assert process.data_directory == Path("/var/lib/raftmq/node-2001").resolve()
    assert process.tls_files == config.node(1).tls_files
    other = config.node(2)
    assert other.kafka_address(NodeId(2001)) == ("a", 9094)
    assert other.advertised_address("outside", "kafka_port", NodeId(2001)) == Address("x.example", 445)
    assert parse(dump(config)) == config


def test_broker_processes_per_host_do_not_change_initial_voters_or_replication_factor() -> None:
    single, several = (hosts(f"id: 1, host: a, processes: {count}", "id: 2, host: b") for count in (1, 8))
    assert several.seed_digest == single.seed_digest
    assert (several.initial_voters, several.replication_factor) == ((1, 2), 2)


def test_extra_broker_processes_of_nodes_on_one_machine_get_non_overlapping_default_ports() -> None:
    text = (Path(__file__).parents[2] / "cluster.yml").read_text().replace("    rack:", "    processes: 16\n    rack:")
    config = parse(text)
    assert [config.node(node).client_address.port for node in (1001, 1002, 1003, 2001)] == [9404, 9405, 9406, 9407]


@pytest.mark.parametrize(
    ("first", "second", "problem"),
    [
        ("id: 1, processes: 2", "id: 1001", "process 1001 would need id 1001, which node 1001 uses"),
        ("id: 1, processes: 2, port_step: 100", "id: 2", "address a:9501, which node 1 uses; 'port_step' must"),
        ("id: 1, processes: 2, port_step: 60000", "id: 2", "address a:69401, which is too large"),
        ("id: 2147483647, processes: 2", "id: 2", "id 2147484647, which is too large"),
        ("id: 1, processes: 0", "id: 2", "greater than or equal to 1"),
        (
            "id: 1, processes: 2, advertised_client_host: x",
            "id: 2, advertised_client_host: x, advertised_client_port: 9402, advertised_kafka_port: 1",
            "address x:9402, which node 2 uses",
        ),
    ],
)
def test_config_rejects_extra_broker_processes_whose_ids_or_ports_collide_or_overflow(
    first: str, second: str, problem: str
) -> None:
    with pytest.raises(ConfigError, match=rf"nodes\[0\].processes: .*{problem}"):
        hosts(f"host: a, {first}", f"host: b, {second}")


def test_config_host_lookup_rejects_the_node_id_of_an_extra_broker_process() -> None:
    with pytest.raises(ConfigError, match="1001 is a process of node 1;"):
        hosts("id: 1, host: a, processes: 2").host(1001)


def test_node_certificate_is_valid_for_all_broker_processes_of_its_host_and_no_other_node(tmp_path: Path) -> None:
    files = secured_config(hosts("id: 1, host: a", "id: 2, host: b"), tmp_path).node(2).tls_files
    assert files is not None
    tls = NodeTls(files, 2, "c", is_host=lambda node: node in (1, 2, 5001))
    names = (node_dns_name(1, "c"),)
    for problem in (tls.caller_identity_problem, tls.server_identity_problem):
        assert [node for node in (1, 2, 1001, 1002, 2001, 5001) if not problem(names, node)] == [1, 1001, 2001]
