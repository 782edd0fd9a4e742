"""Reports whether this node is saturated, and which users take most of its time and memory."""

from __future__ import annotations

from collections import Counter, defaultdict

from raftmq.core.metadata.quota import is_client_id
from raftmq.node.scheduling.load_history import Client
from raftmq.node.scheduling.memory_budget import MemoryBudget
from raftmq.node.scheduling.scheduler import Scheduler
from raftmq.v1 import cluster_pb2

MEMORY_WAIT_S = 1.0
"""A node is saturated while a reservation has been waiting this long for memory."""
LIGHT_LOAD_S = 0.3
"""If all scheduled work took less CPU time than this in ten seconds, no user is to blame for the waits."""
USERS_NAMED = 3
NEGLIGIBLE = 0.01
"""A user is not named if it takes less than this fraction of what the busiest takes."""
NAME_MAX = 128
"""Longer names are truncated. No name that can have a quota is longer."""


def is_saturated(scheduler: Scheduler, budget: MemoryBudget) -> bool:
    return any(_cpu_and_memory_waits_ms(scheduler, budget))


def describe_saturation(scheduler: Scheduler, budget: MemoryBudget) -> cluster_pb2.Saturation | None:
    """Describe the node's saturation, or return None if it keeps up. Users are ranked by what the node is short of."""
    cpu_wait_ms, memory_wait_ms = _cpu_and_memory_waits_ms(scheduler, budget)
    if not cpu_wait_ms and not memory_wait_ms:
        return None
    used_s = scheduler.history.cpu_s_by_client(scheduler.clock())
    if not memory_wait_ms and sum(used_s.values()) < LIGHT_LOAD_S:
        return cluster_pb2.Saturation(cpu_wait_ms=cpu_wait_ms)
    held_bytes = budget.reserved_bytes_by_client()
    total_s = sum(used_s.values()) or 1.0
    total_bytes = sum(held_bytes.values()) or 1

    def load(client: Client) -> float:
        time_share = used_s.get(client, 0.0) / total_s if cpu_wait_ms else 0.0
        memory_share = held_bytes.get(client, 0) / total_bytes if memory_wait_ms else 0.0
        return time_share + memory_share

    by_user: defaultdict[str, list[Client]] = defaultdict(list)
    for client in used_s | held_bytes:
        by_user[client.user].append(client)
    loads = Counter({user: sum(map(load, clients)) for user, clients in by_user.items()}).most_common(USERS_NAMED)
    named = {user: by_user[user] for user, taken in loads if taken >= NEGLIGIBLE * loads[0][1]}
    users = [
        cluster_pb2.UserLoad(
            user=_sanitize_name(user),
            time_share=sum(used_s.get(client, 0.0) for client in clients) / total_s,
            reserved_bytes=sum(held_bytes.get(client, 0) for client in clients),
            connections=len(clients),
            busiest_connection=_sanitize_name(max(clients, key=load).connection),
            can_have_quota=is_client_id(user),
        )
        for user, clients in named.items()
    ]
    return cluster_pb2.Saturation(cpu_wait_ms=cpu_wait_ms, memory_wait_ms=memory_wait_ms, users=users)


def _cpu_and_memory_waits_ms(scheduler: Scheduler, budget: MemoryBudget) -> tuple[int, int]:
    """Return the longest waits for CPU time and for memory. Each is 0 unless the node is short of that resource."""
    cpu_wait_ms = scheduler.waiting_ms() if scheduler.history.is_saturated(scheduler.clock()) else 0
    memory_wait_s = budget.longest_wait_s()
    return cpu_wait_ms, int(1000 * memory_wait_s) if memory_wait_s >= MEMORY_WAIT_S else 0


def _sanitize_name(name: str) -> str:
    """Truncate a name that a client chose, and replace the characters that could control a terminal."""
    if len(name) > NAME_MAX:
        name = name[: NAME_MAX - 1] + "\N{HORIZONTAL ELLIPSIS}"
    return "".join(character if character.isprintable() else "\N{REPLACEMENT CHARACTER}" for character in name)
