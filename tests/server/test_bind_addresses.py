"""The address on which a node listens, for host names and for addresses that its machine does not have."""

from __future__ import annotations

import pytest
from structlog.testing import capture_logs

from raftmq import config
from raftmq.server import bind_addresses
from raftmq.server.bind_addresses import BOOT_S, ForeignAddress, with_bind_address

FOREIGN = "192.0.2.1"


def node(keys: str) -> config.NodeConfig:
    ports = "client_port: 9401, peer_port: 9501, http_port: 9601"
    return config.parse(f"{{cluster: c, insecure: true, nodes: [{{id: 1, data: d, {ports}, {keys}}}]}}").node(1)


@pytest.fixture(autouse=True)
def hosts_file(monkeypatch: pytest.MonkeyPatch) -> None:
    names = {"debian": "127.0.1.1", "local": "127.0.0.1"}
    monkeypatch.setattr(bind_addresses, "_resolve", lambda host: [names.get(host, host)])


@pytest.mark.parametrize(
    ("keys", "bind"),
    [
        ("host: debian", "::"),
        ("host: debian, bind: 127.0.0.1", "127.0.0.1"),
        ("host: 127.0.1.1", "127.0.1.1"),
        (f"host: {FOREIGN}, bind: 0.0.0.0", "0.0.0.0"),
    ],
)
def test_node_binds_all_interfaces_if_its_host_name_maps_to_127_0_1_1_and_bind_is_unset(keys: str, bind: str) -> None:
    assert {address.host for address in with_bind_address(node(keys)).bind_addresses} == {bind}


def test_host_name_that_resolves_to_loopback_logs_a_warning() -> None:
    with capture_logs() as lines:
        assert with_bind_address(node("host: local")).peer_bind.host == "local"
    assert [(line["log_level"], line["address"]) for line in lines] == [("warning", "127.0.0.1")]


@pytest.mark.parametrize(
    ("uptime_s", "has_route", "may_appear"), [(BOOT_S, True, False), (BOOT_S, False, True), (1, True, True)]
)
def test_non_local_bind_address_is_a_permanent_error_once_the_network_is_up(
    monkeypatch: pytest.MonkeyPatch, uptime_s: int, has_route: bool, may_appear: bool
) -> None:
    monkeypatch.setattr(bind_addresses, "_uptime_s", lambda: uptime_s)
    monkeypatch.setattr(bind_addresses, "_has_route", lambda _: has_route)
    with pytest.raises(ForeignAddress, match=r"bind.*--node") as caught:
        with_bind_address(node(f"host: {FOREIGN}"))
    assert caught.value.may_appear == may_appear
