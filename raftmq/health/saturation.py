"""Describes a saturated node for operators: what waits, who causes it, and what to do."""

from __future__ import annotations

from shlex import quote

from raftmq.health.types import Saturation, UserLoad

ADD_CAPACITY = "add nodes or processes"
ADD_MEMORY = "raise limits.memory_bytes"
_LISTED_PROTOCOLS = ("grpc", "kafka", "amqp", "sqs")


def format_waits(saturation: Saturation) -> str:
    resources = ((saturation.cpu_wait_ms, "CPU time"), (saturation.memory_wait_ms, "memory"))
    text = "work waits " + " and ".join(f"up to {ms / 1000:.1f} s for {name}" for ms, name in resources if ms)
    if saturation.cpu_wait_ms and not saturation.users:
        return f"{text}, although clients take little: check for a CPU limit, and for other programs on its host"
    return text


def format_usage(load: UserLoad) -> str:
    taken = f"{load.time_share:.0%} of the time and {load.reserved_bytes / 1e6:,.1f} MB"
    if not load.user:
        return f"the node's own work takes {taken}"
    connections = f"{load.connections:,} connections, busiest" if load.connections > 1 else "1 connection,"
    return f"client {quote(load.user)} takes {taken} ({connections} {load.busiest_connection})"


def format_summary(saturation: Saturation) -> str:
    """Describe a saturation in one line, with the remedies that apply to its busiest user."""
    remedies = [ADD_MEMORY, ADD_CAPACITY] if saturation.memory_wait_ms else [ADD_CAPACITY]
    if search := connection_search_command(saturation):
        remedies.insert(0, f"find its connection with '{search}' and close it with 'raftmq connection close ID'")
    if command := quota_command(saturation):
        remedies.insert(0, f"{quota_advice(saturation)} with '{command}' (or --produce-bytes or --fetch-bytes)")
    users = "; ".join(map(format_usage, saturation.users))
    sentences = [sentence[0].upper() + sentence[1:] for sentence in (users, ", or ".join(remedies)) if sentence]
    return ". ".join([format_waits(saturation), *sentences])


def quota_advice(saturation: Saturation) -> str:
    """Say what ``quota_command`` does, if there is one."""
    if saturation.users[0].can_have_quota:
        return "limit the busiest client"
    return "limit all clients without a quota (the name of the busiest cannot have its own)"


def quota_command(saturation: Saturation) -> str:
    """Return the command that limits the busiest user, or "" if the node's own work takes most."""
    if not saturation.users or not (busiest := saturation.users[0]).user:
        return ""
    if not busiest.can_have_quota:
        return "raftmq quota set --requests N"
    if busiest.user.startswith("-"):
        return f"raftmq quota set --requests N -- {quote(busiest.user)}"
    return f"raftmq quota set {quote(busiest.user)} --requests N"


def connection_search_command(saturation: Saturation) -> str:
    """Return the command that shows the id of the busiest user's busiest connection, or "" if it cannot be listed."""
    if not saturation.users:
        return ""
    protocol, _, address = saturation.users[0].busiest_connection.partition(" ")
    return f"raftmq connection list {quote(address)}" if address and protocol in _LISTED_PROTOCOLS else ""
