"""The validation of cluster.yml: what is accepted, and that every error names its place in the file."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftmq import config
from raftmq.common.ids import NodeId
from raftmq.config import Address, ClusterConfig, ConfigError
from raftmq.config.risky_settings import find_risky_settings

NODES = """
cluster: test
nodes:
  - {id: 1, client_port: 9401, peer_port: 9501, http_port: 9601, data: n1, rack: a}
  - {id: 2, client_port: 9402, peer_port: 9502, http_port: 9602, data: n2, rack: b}
  - {id: 3, client_port: 9403, peer_port: 9503, http_port: 9603, data: n3, rack: c}
"""

NODE_FOUR = "  - {id: 4, client_port: 9404, peer_port: 9504, http_port: 9604, data: n4}\n"


def problems(text: str) -> tuple[str, ...]:
    with pytest.raises(ConfigError) as caught:
        config.parse(text)
    return caught.value.problems


def changed(old: str, new: str) -> str:
    assert old in NODES
    return NODES.replace(old, new)


def many_nodes(count: int) -> ClusterConfig:
    lines = [
        f"- {{id: {i}, client_port: {1000 + i}, peer_port: {2000 + i}, http_port: {3000 + i}, data: n{i}}}"
        for i in range(1, count + 1)
    ]
    return config.parse("\n".join(["cluster: test", "nodes:", *lines]))


def test_repository_cluster_yml_has_three_nodes_on_loopback() -> None:
    loaded = config.load(Path(__file__).parent.parent / "cluster.yml")
    assert [node.id for node in loaded.nodes] == [1, 2, 3]
    assert {node.bind_host for node in loaded.nodes} == {"127.0.0.1"}
    assert (loaded.defaults.partitions, loaded.replication_factor, loaded.min_in_sync_replicas) == (3, 3, 2)
    assert len({node.rack for node in loaded.nodes}) == 3


@pytest.mark.parametrize(
    ("host", "setting", "expected"),
    [
        ("127.0.0.1", "", True),
        ("127.0.0.1", "reflection: false", False),
        ("10.0.0.1", "", False),
        ("10.0.0.1", "reflection: true", True),
    ],
)
def test_grpc_reflection_is_on_by_default_only_on_loopback(
    host: str, setting: str, expected: bool, tmp_path: Path
) -> None:
    node = f"{{id: 1, host: {host}, client_port: 9401, peer_port: 9501, http_port: 9601, data: n1}}"
    (tmp_path / "cluster.yml").write_text(f"cluster: c\ninsecure: true\nnodes: [{node}]\n{setting}\n")
    assert config.load(tmp_path / "cluster.yml").node(1).serves_reflection is expected


def test_commented_defaults_in_cluster_yml_match_the_real_defaults() -> None:
    text = (Path(__file__).parent.parent / "cluster.yml").read_text()
    shown = text.replace("  # heartbeat", "  heartbeat")
    for section in (config.Timeouts, config.Limits):
        for key in section.model_fields:
            shown = shown.replace(f"  # {key}:", f"  {key}:")
            assert f"  {key}:" in shown
    assert config.parse(shown) == config.parse(text)


def test_data_directories_are_relative_to_the_config_file(tmp_path: Path) -> None:
    file = tmp_path / "cluster.yml"
    file.write_text(NODES)
    assert config.load(file).node(2).data_directory == tmp_path / "n2"


def test_node_config_resolves_bind_advertised_and_peer_addresses() -> None:
    text = changed("data: n1", "data: n1, advertised_client_host: broker-1, peer_overrides: {2: '127.0.0.1:19502'}")
    node = config.parse(text).node(1)
    assert (str(node.client_bind), str(node.peer_bind), str(node.http_bind)) == (
        "127.0.0.1:9401",
        "127.0.0.1:9501",
        "127.0.0.1:9601",
    )
    assert str(node.client_address) == "broker-1:9401"
    assert node.peers == (NodeId(2), NodeId(3))
    assert node.dial(NodeId(2)) == Address("127.0.0.1", 19502)
    assert node.dial(NodeId(3)) == Address("127.0.0.1", 9503)


def test_unknown_node_id_error_lists_the_configured_nodes() -> None:
    with pytest.raises(ConfigError, match="there is no node 9; there are 1, 2, 3"):
        config.parse(NODES).node(9)


def test_default_replication_follows_the_number_of_nodes() -> None:
    assert [(many_nodes(n).replication_factor, many_nodes(n).min_in_sync_replicas) for n in (1, 2, 3, 7)] == [
        (1, 1),
        (2, 2),
        (3, 2),
        (3, 2),
    ]


def test_empty_config_section_gets_its_defaults() -> None:
    assert config.parse(NODES + "timeouts:\nlimits:\n") == config.parse(NODES)


def test_dumped_config_round_trips() -> None:
    text = changed("data: n1", "data: n1, peer_overrides: {2: '[::1]:19502'}") + "insecure: true"
    assert config.parse(config.dump(config.parse(text))) == config.parse(text)


# -- the seed ----------------------------------------------------------------------------------------------------


def test_first_five_nodes_are_the_initial_voters() -> None:
    assert many_nodes(7).initial_voters == (1, 2, 3, 4, 5)


@pytest.mark.parametrize(
    ("old", "new"),
    [("cluster: test", "cluster: other"), ("id: 3", "id: 4"), ("9503", "9513"), ("data: n3", "data: n3, host: '::1'")],
)
def test_cluster_config_hash_changes_with_cluster_name_node_ids_and_peer_addresses(old: str, new: str) -> None:
    assert config.parse(changed(old, new)).seed_digest != config.parse(NODES).seed_digest


@pytest.mark.parametrize(
    ("old", "new"),
    [("data: n3", "data: other"), ("9403", "9413"), ("data: n1", "data: n1, peer_overrides: {2: 'a:1'}")],
)
def test_cluster_config_hash_ignores_data_paths_client_ports_and_peer_overrides(old: str, new: str) -> None:
    assert config.parse(changed(old, new)).seed_digest == config.parse(NODES).seed_digest


def test_cluster_config_hash_ignores_nodes_beyond_the_five_initial_voters() -> None:
    assert many_nodes(6).seed_digest == many_nodes(5).seed_digest != many_nodes(4).seed_digest


# -- rejections --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        pytest.param(
            changed("9502", "9501"), "nodes[1].peer_port: 9501 is already used by node 1", id="port-of-other-node"
        ),
        pytest.param(
            changed("9601", "9401"), "nodes[0].http_port: 9401 is already used by node 1", id="port-of-same-node"
        ),
        pytest.param(changed("id: 3", "id: 1"), "nodes[2].id: 1 is already used by another node", id="id"),
        pytest.param(
            changed("n3", "/tmp/../tmp/n").replace("data: n2", "data: /tmp/n"),
            "nodes[2].data: /tmp/n is already used by node 2",
            id="data",
        ),
        pytest.param(
            NODES + "defaults: {replication_factor: 5}",
            "defaults.replication_factor: 5 replicas need the same number of nodes, but there are 3",
            id="replication-factor",
        ),
        pytest.param(
            NODES + "defaults: {min_in_sync_replicas: 1}",
            "defaults.min_in_sync_replicas: 1 must lie between the majority (2) and the number of replicas (3)",
            id="below-majority",
        ),
        pytest.param(
            NODES + "defaults: {min_in_sync_replicas: 4}",
            "defaults.min_in_sync_replicas: 4 must lie between the majority (2) and the number of replicas (3)",
            id="above-replicas",
        ),
        pytest.param(
            NODES + "timeouts: {election_timeout_ms: 999}",
            "timeouts.election_timeout_ms: 999 must be at least ten times heartbeat_interval_ms (1000), "
            "or lost heartbeats will cause needless elections",
            id="election-timeout",
        ),
        pytest.param(
            NODES + "timeouts: {session_timeout_ms: 1999}",
            "timeouts.session_timeout_ms: 1999 must be at least twice election_timeout_ms (2000), "
            "or every election will fence nodes",
            id="session-timeout",
        ),
        pytest.param(
            NODES + "limits: {memory_bytes: 512}",
            "limits.memory_bytes: 512 leaves no room for a batch; it must be 0 or at least 33554432",
            id="memory-smaller-than-batch",
        ),
        pytest.param(
            NODES + "limits: {max_message_bytes: 1048576}",
            "limits.max_message_bytes: 1048576 cannot carry a batch of limits.max_batch_bytes; "
            "it must be at least 1114112",
            id="message-smaller-than-batch",
        ),
        pytest.param(
            NODES + "permissions: {administrators: [admin]}",
            "permissions: this section requires 'tls', because without certificates "
            "any client could claim to be any user"
            ". A listener with 'tls: false' then lets clients log in without TLS",
            id="permissions-of-the-nameless",
        ),
        pytest.param(
            NODES + "tls:\npermissions: {administrators: ['*']}",
            "permissions.administrators[0]: '*': '*' is reserved, and means all users",
            id="administrator-without-a-name",
        ),
        pytest.param(
            changed("data: n1", "data: n1, peer_overrides: {4: 'a:1'}"),
            "nodes[0].peer_overrides.4: there is no other node 4",
            id="override-of-nobody",
        ),
        pytest.param(
            changed("data: n1", "data: n1, peer_overrides: {2: 'nowhere'}"),
            "nodes[0].peer_overrides.2: 'nowhere' is not HOST:PORT",
            id="override-of-nowhere",
        ),
        pytest.param(
            NODES + "timeouts: {heartbeat_interval: 5}",
            "timeouts.heartbeat_interval: unknown key; did you mean 'heartbeat_interval_ms'?",
            id="unknown-key-in-section",
        ),
        pytest.param(
            changed("9602", "9602, clientport: 1"),
            "nodes[1].clientport: unknown key; did you mean 'client_port'?",
            id="unknown-key-of-node",
        ),
        pytest.param(
            NODES + "tls: {allow_plaintext: true}",
            "tls.allow_plaintext: unknown key; did you mean 'allow_plain_text'?",
            id="unknown-key-of-tls",
        ),
        pytest.param(
            NODES + "tls:\npermissions: {tokens: [{issuer: a, audience: b, keys: c, prefix: e, clam: d}]}",
            "permissions.tokens[0].clam: unknown key; did you mean 'claim'?",
            id="unknown-key-of-issuer",
        ),
        pytest.param(
            NODES + "tls:\npermissions: {tokens: [{issuer: a, audience: b, keys: c}]}",
            "permissions.tokens[0]: 'prefix' is required, so that a token cannot name a local user such as an "
            "administrator. Use one like 'corp:', or '' to let the issuer's users share the names and ACLs of local "
            "users",
            id="issuer-without-prefix",
        ),
        pytest.param(NODES + "node: []", "node: unknown key; did you mean 'nodes'?", id="unknown-key"),
        pytest.param(changed("data: n1, ", ""), "nodes[0].data: this key is required", id="missing"),
        pytest.param(changed("9401", "'94o1'"), "nodes[0].client_port: '94o1' should be a valid integer", id="type"),
        pytest.param(
            changed("9401", "70000"),
            "nodes[0].client_port: 70000 should be less than or equal to 65535",
            id="port-range",
        ),
        pytest.param(
            changed("id: 1", "id: 2147483648"),
            "nodes[0].id: 2147483648 should be less than or equal to 2147483647",
            id="id-range",
        ),
        pytest.param(NODES + "limits: 3", "limits: 3 should be a mapping", id="section-type"),
        pytest.param("cluster: test\nnodes: []", "nodes: there must be at least one", id="no-nodes"),
        pytest.param(
            changed("cluster: test", "cluster: -x"),
            "cluster: '-x' is not a valid name: use 1 to 63 of a-z, A-Z, 0-9, '.', '_' and '-', "
            "starting with a letter or digit",
            id="name",
        ),
        pytest.param(
            changed("data: n1", "data: n1, host: 0.0.0.0"),
            "nodes[0].host: 0.0.0.0 is not an address that others can connect to; put it under 'bind'",
            id="wildcard-host",
        ),
        pytest.param(
            changed("data: n1", "data: n1, host: 'a b'"),
            "nodes[0].host: 'a b' is not a host name or IP address",
            id="host",
        ),
        pytest.param(changed("data: n1", "data: ''"), "nodes[0].data: must name a directory", id="no-directory"),
    ],
)
def test_config_error_names_the_path_of_the_key(text: str, problem: str) -> None:
    assert problems(text) == (problem,)


@pytest.mark.parametrize(
    ("keys", "path"),
    [
        ("roles: {grants: [{members_of: a, role: producer}]}", ".roles.grants[0]"),
        ("roles: {grants: [{members_of: a, role: operator, topics: [a]}]}", ".roles.grants[0]"),
        ("roles: {grants: [{members_of: a, role: consumer, topics: ['a*b']}]}", ".roles.grants[0]"),
        ("roles: {grants: [{members_of: a, role: admin}]}", ".roles.grants[0].role"),
        ("prefix: ' corp:'", ".prefix"),
        ("console: {client_id: a, redirect_urls: ['http://a/']}", ".console.redirect_urls[0]"),
        ("console: {client_id: a, redirect_urls: ['https://a/mq']}", ".console.redirect_urls[0]"),
        ("console: {client_id: a, redirect_urls: ['https://a:443/']}", ".console.redirect_urls[0]"),
        ("console: {client_id: a, redirect_urls: ['https://a/']}", ""),  # the issuer is not an address
    ],
)
def test_invalid_token_roles_and_console_logins_are_rejected(keys: str, path: str) -> None:
    keys += "" if keys.startswith("prefix") else ", prefix: 'a:'"
    found = problems(NODES + "tls:\npermissions: {tokens: [{issuer: a, audience: b, keys: c, " + keys + "}]}")
    assert [problem.partition(": ")[0] for problem in found] == [f"permissions.tokens[0]{path}"]


CONSOLE_LOGIN = "console: {client_id: a, redirect_urls: ['https://a/']}"
OPERATORS = "roles: {grants: [{members_of: a, role: operator}]}"


@pytest.mark.parametrize(
    ("first", "second", "key"),
    [
        ("audience: a", "audience: a, claim: email", "audience"),
        (f"audience: a, {CONSOLE_LOGIN}", f"audience: b, {CONSOLE_LOGIN}", "console"),
        (f"audience: a, {OPERATORS}", "audience: b, roles: {grants: []}", "roles"),
    ],
)
def test_config_rejects_a_repeated_token_issuer_with_conflicting_audience_login_or_roles(
    first: str, second: str, key: str
) -> None:
    entry = "issuer: 'https://a/', keys: c, prefix: 'a:', "
    text = NODES + "tls:\npermissions: {tokens: [{" + entry + first + "}, {" + entry + second + "}]}"
    assert [problem.partition(": ")[0] for problem in problems(text)] == [f"permissions.tokens[1].{key}"]


@pytest.mark.parametrize(
    ("entries", "positions"),
    [
        (["issuer: a, prefix: ''"], [0]),
        (["issuer: a, prefix: corp-"], [0]),
        (["issuer: a, prefix: 'email:'"], [0]),
        (["issuer: a, prefix: 'a:'", "issuer: b, prefix: 'b:'"], []),
        (["issuer: a, prefix: 'a:'", "issuer: b, prefix: 'a:b:'"], [1]),
        (["issuer: a, prefix: 'a:'", "issuer: b, prefix: ''"], [1, 1]),
        (["issuer: a, prefix: 'a:'", "issuer: a, prefix: 'a:'"], []),
        (["issuer: a, prefix: 'a:'", "issuer: a, prefix: 'a:', claim: email"], [1]),
    ],
    ids=str,
)
def test_config_warns_if_the_user_name_prefixes_of_token_issuers_overlap(
    entries: list[str], positions: list[int]
) -> None:
    tokens = ", ".join(f"{{{entry}, audience: a{position}, keys: c}}" for position, entry in enumerate(entries))
    parsed = config.parse(NODES + f"tls: {{user_name_from: email}}\npermissions: {{tokens: [{tokens}]}}")
    paths = [warning.partition(": ")[0] for warning in find_risky_settings(parsed) if warning.startswith("permissions")]
    assert paths == [f"permissions.tokens[{position}].prefix" for position in positions]


def test_tls_config_counts_as_secured_only_if_it_requires_client_certificates_or_enables_acls() -> None:
    for text, is_closed in (
        ("", False),
        ("tls:", True),
        ("tls: {client_certificates: false}", False),
        ("tls: {client_certificates: false}\npermissions:", True),
    ):
        assert config.parse(NODES + text).is_closed is is_closed, text


@pytest.mark.parametrize("key", ["host", "bind"])
def test_config_with_a_non_loopback_address_and_no_tls_is_rejected_unless_insecure_is_set(key: str) -> None:
    text = changed("data: n1", f"data: n1, {key}: 10.1.2.3")
    (problem,) = problems(text)
    assert problem.startswith(f"nodes[0].{key}: 10.1.2.3 is open to the network")
    assert config.parse(text + "insecure: true").insecure


@pytest.mark.parametrize("host", ["localhost", "127.0.0.7", "::1"])
def test_config_with_a_loopback_address_and_no_tls_is_accepted_without_the_insecure_setting(host: str) -> None:
    assert config.parse(changed("data: n1", f"data: n1, host: '{host}'")).nodes[0].host == host


def test_nodes_on_different_hosts_may_have_the_same_ports_and_directories() -> None:
    entry = "client_port: 1, peer_port: 2, http_port: 3, data: /var/lib/raftmq"
    text = f"cluster: test\ninsecure: true\nnodes: [{{id: 1, host: a, {entry}}}, {{id: 2, host: b, {entry}}}]"
    assert config.parse(text).node(2).peer_address == Address("b", 2)


def test_all_config_errors_are_reported_together() -> None:
    assert len(problems(changed("9502", "9501").replace("9603", "9403"))) == 2


def test_yaml_syntax_error_reports_its_line() -> None:
    (problem,) = problems("cluster: test\nnodes: [\n  {id: 1\n")
    assert problem.startswith("line 4, column 1: ")


def test_duplicate_config_key_is_rejected() -> None:
    assert problems(NODES + "cluster: other\n") == ("line 7, column 1: the key 'cluster' appears twice",)


@pytest.mark.parametrize(
    ("entry", "place", "expected_text"),
    [
        ("id: 010", 10, "YAML reads 010 as 8: write 10, or 8 if that is meant"),
        ("id: 1, client_port: 7:04:41", 26, "YAML reads 7:04:41 as 25481: write a number without colons"),
        ("id: 1, client_port: 7:04:41.5", 26, "YAML reads 7:04:41.5 as 25481.5"),
    ],
)
def test_octal_and_sexagesimal_yaml_numbers_are_rejected(entry: str, place: int, expected_text: str) -> None:
    (problem,) = problems(f"cluster: test\nnodes:\n  - {{{entry}}}\n")
    assert problem.startswith(f"line 3, column {place}: {expected_text}")


def test_unambiguous_yaml_number_formats_are_accepted() -> None:
    same = changed("client_port: 9401", "client_port: 0x24b9").replace("peer_port: 9501", "peer_port: 9_501")
    entry = config.parse(same.replace("id: 1,", "id: 01,")).nodes[0]
    assert (entry.id, entry.client_port, entry.peer_port) == (1, 9401, 9501)


def test_yaml_merge_keys_share_settings_between_nodes() -> None:
    """An explicit key overrides a merged one, wherever it appears."""
    text = """
cluster: test
nodes:
  - &first {id: 1, client_port: 9401, peer_port: 9501, http_port: 9601, data: n, rack: a, peer_overrides: &o {3: "a:1"}}
  - {id: 2, <<: *first, host: 127.0.0.2}
  - {<<: *first, id: 3, host: 127.0.0.3, peer_overrides: {<<: *o, 2: "b:1", 3: "c:1"}}
"""
    (problem,) = problems(text)
    assert problem.startswith("nodes[2].peer_overrides.3: there is no other node 3")
    nodes = config.parse(text.replace(', 3: "c:1"}', "}").replace("{3:", "{4:") + NODE_FOUR).nodes
    assert [(node.id, node.host, node.rack) for node in nodes[:3]] == [
        (1, "127.0.0.1", "a"), (2, "127.0.0.2", "a"), (3, "127.0.0.3", "a")
    ]  # fmt: skip
    assert nodes[2].peer_overrides == {2: Address("b", 1), 4: Address("a", 1)}


def test_duplicate_key_next_to_a_yaml_merge_is_rejected() -> None:
    (problem,) = problems(NODES.replace("- {id: 1,", "- &a {id: 1,") + "  - {<<: *a, id: 4, id: 5}\n")
    assert problem == "line 7, column 21: the key 'id' appears twice"


def test_nested_yaml_merges_do_not_expand_exponentially() -> None:
    lines = ["a0: &a0 {k: 1}"] + [f"a{i}: &a{i} {{<<: [{', '.join([f'*a{i - 1}'] * 9)}]}}" for i in range(1, 12)]
    assert problems("\n".join(lines))  # PyYAML up to 6.0.3 would still be at it tomorrow, newer ones drop doubles


def test_data_path_with_an_unknown_home_directory_is_rejected() -> None:
    (problem,) = problems(changed("data: n1", "data: ~no-such-user/n1"))
    assert problem.startswith("nodes[0].data: '~no-such-user/n1' cannot be expanded")
    assert problem.endswith("write the full path")


@pytest.mark.parametrize("text", ["", "- 1", "just text"])
def test_config_file_that_is_not_a_mapping_is_rejected(text: str) -> None:
    assert problems(text) == ("the file must be a mapping with the keys 'cluster' and 'nodes'",)


def test_yaml_python_object_tag_is_rejected() -> None:
    (problem,) = problems("cluster: !!python/object/apply:os.getcwd []")
    assert "could not determine a constructor" in problem


def test_missing_config_file_error_suggests_the_config_option(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="No such file or directory; name one with --config"):
        config.load(tmp_path / "cluster.yml")


def test_config_file_that_is_not_utf8_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "cluster.yml").write_bytes(b"cluster: \xff")
    with pytest.raises(ConfigError, match="not UTF-8 text: invalid start byte at byte 9"):
        config.load(tmp_path / "cluster.yml")


@pytest.mark.parametrize(
    ("text", "address"), [("a.example:1", Address("a.example", 1)), ("[::1]:65535", Address("::1", 65535))]
)
def test_host_port_address_round_trips(text: str, address: Address) -> None:
    assert Address.parse(text) == address
    assert str(address) == text


@pytest.mark.parametrize("text", ["", "a", ":1", "a:", "a:0", "a:65536", "a:-1", "::1:5", "a:1x"])
def test_invalid_host_port_address_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"HOST:PORT|brackets"):
        Address.parse(text)


@pytest.mark.parametrize(
    ("text", "expected_text"),
    [
        ("http://a.example:9401/", r"is a URL; write a\.example:9401, without http://"),
        ("raftmq://ann:secret@[::1]:9401", r"is a URL; write \[::1\]:9401, without raftmq://"),
        ("https://a.example", "is a URL; write HOST:PORT, without https://"),
        ("fe80::1:9401", r"without brackets; write \[fe80::1\]:9401"),
        ("a:9401;b:9401", "is not HOST:PORT"),
        ("a:9401 b:9401", "is not HOST:PORT"),
    ],
)
def test_malformed_address_error_shows_the_correct_form(text: str, expected_text) -> None:
    with pytest.raises(ValueError, match=expected_text):
        Address.parse(text)


def test_quoted_config_numbers_and_booleans_equal_unquoted_ones() -> None:
    text = changed("rack: a", 'rack: "7", kafka_port: $9701$, peer_overrides: {$2$: "localhost:1"}')
    text += "console: $false$\ndefaults: {partitions: $6$, replication_factor: $3$}\n"
    quoted = config.parse(text.replace("$", '"'))
    assert quoted == config.parse(text.replace("$", ""))
    assert (quoted.defaults.partitions, quoted.nodes[0].rack) == (6, "7")


def test_no_break_space_in_the_config_is_reported_with_its_position() -> None:
    (problem,) = problems(changed("cluster: ", "cluster:\N{NO-BREAK SPACE}"))
    assert problem.startswith("line 2, column 9: ")
    assert "U+00A0" in problem


def test_dumped_config_keeps_non_ascii_letters() -> None:
    assert "Zoë" in config.dump(config.parse(changed("rack: a", "rack: Zoë")))
