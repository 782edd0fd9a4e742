"""Filters the packets of single links with nftables, inside the run's private network.

Every directed link has a port, as with Toxiproxy, but the kernel redirects it to the node. TCP thus runs from end to
end, and connection tracking tells the links apart by the port that was dialled. Packets are dropped on input, because a
sender would notice a drop on output.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterable, Sequence

from raftmq.testing.chaos import private_network
from raftmq.testing.chaos.fault_schema import Packets
from raftmq.testing.chaos.proxies import Stream

Flow = tuple[int, Stream]
"""One direction of the connections to a port."""

_DIRECTIONS = {"upstream": "original", "downstream": "reply"}
_CONNECTION = "ct original proto-src . ct original proto-dst"
_MILLION = 1_000_000

_LINKS = """
table ip links {
    chain dialled { type nat hook output priority -100; }
    # A packet that belongs to no tracked connection is not translated, and would provoke a reset.
    chain stray { type filter hook input priority 0; ct state invalid drop; }
}
flush chain ip links dialled
"""
_FAULT = """
table ip {table} {{
    counter seen {{}}
    counter dropped {{}}
    set known {{ type inet_service . inet_service; flags dynamic; }}
    set active {{ type inet_service . inet_service; flags dynamic, timeout; }}
    chain affected {{
        {rules}
    }}
    chain arriving {{
        type filter hook input priority 0;
        {selectors}
    }}
}}
"""

_numbers = itertools.count(1)


def prepare() -> str:
    """Move this process into a private network. Return why it cannot filter packets there, or an empty string."""
    try:
        private_network.enter_namespace()
        redirect_ports([])
    except OSError as error:
        return f"{private_network.NEEDS} ({error})"
    return ""


def redirect_ports(routes: Iterable[tuple[int, int]]) -> None:
    """Replace all links by these, each of which leads from its first port to its second. Raises OSError."""
    rules = [f"add rule ip links dialled tcp dport {dialled} redirect to :{target}" for dialled, target in routes]
    _run_nft_script("\n".join([_LINKS, *rules]))


def install(plan: Packets, flows: Sequence[Flow]) -> str:
    """Apply a fault to all flows at once, and return the name of its own table. Raises OSError."""
    table = f"fault{next(_numbers)}"
    selectors = (
        f"meta l4proto tcp ct original proto-dst {port} ct direction {_DIRECTIONS[stream]} "
        "counter name seen jump affected"
        for port, stream in flows
    )
    rules = (f"meta l4proto tcp {rule}" for rule in _build_rules(plan))
    _run_nft_script(_FAULT.format(table=table, rules="\n".join(rules), selectors="\n".join(selectors)))
    return table


def count_packets(table: str) -> dict[str, int]:
    """Return how many packets a fault has ``seen`` and ``dropped``. Raises OSError."""
    listed = json.loads(private_network.run_tool("nft", "--json", "list", "counters", "table", "ip", table))
    return {item["counter"]["name"]: item["counter"]["packets"] for item in listed["nftables"] if "counter" in item}


def remove(table: str) -> None:
    _run_nft_script(f"delete table ip {table}")


def _build_rules(plan: Packets) -> list[str]:
    drop = "counter name dropped drop"
    match plan.manner:
        case "black-hole":
            return [drop]
        case "refuse":
            return ["tcp flags & rst == 0 counter name dropped reject with tcp reset"]
        case "loss":
            return [f"numgen random mod {_MILLION} < {int(plan.loss * _MILLION)} {drop}"]
        case "mtu":
            return [f"meta length > {plan.mtu_bytes} {drop}"]
        case "forget":
            return [
                f"tcp flags & syn == 0 {_CONNECTION} @known {_CONNECTION} != @active {drop}",
                f"add @known {{ {_CONNECTION} }} update @active {{ {_CONNECTION} timeout {plan.idle_ms}ms }}",
            ]


def _run_nft_script(script: str) -> None:
    private_network.run_tool("nft", "--file", "-", script=f"{script}\n")
