"""The faults that an experiment can inject.

Each is a class that injects and heals one fault, and collects a *proof*: evidence that the fault *fired*, which means
that it really took effect.
"""

from __future__ import annotations

from typing import Any

from raftmq.testing.chaos.arena import Capabilities
from raftmq.testing.chaos.faults import (
    application,
    clients,
    cluster,
    deaths,
    disk,
    messages,
    network,
    processes,
    shimmed,
)
from raftmq.testing.chaos.faults.base import Fault
from raftmq.testing.chaos.plans import Die, FaultPlan

_CLASSES: dict[str, type[Fault[Any]]] = {
    "kill": processes.KillFault,
    "pause": processes.PauseFault,
    "rolling-restart": processes.RollingRestartFault,
    "starve": processes.StarveFault,
    "cut": network.CutFault,
    "disturb": network.DisturbFault,
    "messages": messages.MessagesFault,
    "sync-error": shimmed.SyncErrorFault,
    "slow-sync": shimmed.SlowSyncFault,
    "read-error": shimmed.ReadErrorFault,
    "slow-read": shimmed.SlowReadFault,
    "die": deaths.DieFault,
    "disk-full": disk.DiskFullFault,
    "power-cut": disk.PowerCutFault,
    "clock-jump": shimmed.ClockJumpFault,
    "clock-rate": shimmed.ClockRateFault,
    "damage": disk.DamageFault,
    "twin": cluster.TwinFault,
    "leader-storm": cluster.LeaderStormFault,
    "slow-consumers": clients.SlowConsumersFault,
    "outlive": cluster.OutliveFault,
    "move-replicas": cluster.MoveReplicasFault,
    "drain-node": cluster.DrainNodeFault,
    "workers": clients.StrikeWorkersFault,
    "application": application.StrikeApplicationFault,
}
_WITHOUT_PROXIES: dict[str, type[Fault[Any]]] = {
    "cut": messages.SilenceFault,
    "disturb": messages.LateFault,
    "outlive": cluster.LayeredOutliveFault,
}
_WITHOUT_DISKS: dict[str, type[Fault[Any]]] = {"disk-full": shimmed.NoSpaceFault, "power-cut": disk.UnsyncedLossFault}


def kind(plan: FaultPlan, means: Capabilities) -> type[Fault[Any]]:
    """Return the class that implements a fault, or a fallback class if root access or proxies are unavailable."""
    if isinstance(plan, Die) and plan.write is not None:
        return deaths.DieAtWriteFault
    instead: dict[str, type[Fault[Any]]] = {}
    if means.why_no_proxies:
        instead |= _WITHOUT_PROXIES
    if means.why_no_disks:
        instead |= _WITHOUT_DISKS
    return instead.get(plan.fault, _CLASSES[plan.fault])
