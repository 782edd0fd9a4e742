"""The faults that an experiment can inject.

Each is a class that injects and heals one fault, and collects a *proof*: evidence that the fault *fired*, which means
that it really took effect.
"""

from __future__ import annotations

from typing import Any

from raftmq.testing.chaos.fault_schema import Die, FaultPlan, StrikeApplication
from raftmq.testing.chaos.fault_targets import Capabilities
from raftmq.testing.chaos.faults import (
    application,
    burst,
    clients,
    cluster,
    crash_points,
    disk,
    ld_preload,
    network,
    packets,
    peer_messages,
    processes,
    upgrade,
)
from raftmq.testing.chaos.faults.base import Fault

_CLASSES: dict[str, type[Fault[Any]]] = {
    "kill": processes.KillFault,
    "pause": processes.PauseFault,
    "rolling-restart": processes.RollingRestartFault,
    "upgrade": upgrade.UpgradeFault,
    "starve": processes.CpuStarvationFault,
    "cut": network.CutFault,
    "packets": packets.PacketsFault,
    "disturb": network.DegradeLinkFault,
    "messages": peer_messages.MessagesFault,
    "sync-error": ld_preload.SyncErrorFault,
    "slow-sync": ld_preload.SlowSyncFault,
    "read-error": ld_preload.ReadErrorFault,
    "slow-read": ld_preload.SlowReadFault,
    "die": crash_points.CrashAtDiskIoFault,
    "disk-full": disk.DiskFullFault,
    "power-cut": disk.PowerCutFault,
    "clock-jump": ld_preload.ClockJumpFault,
    "clock-rate": ld_preload.ClockRateFault,
    "damage": disk.FileDamageFault,
    "bit-rot": disk.BitRotFault,
    "flip-bit": disk.FlipBitFault,
    "twin": cluster.DuplicateNodeIdFault,
    "leader-storm": cluster.LeaderStormFault,
    "slow-consumers": clients.SlowConsumersFault,
    "burst": burst.BurstFault,
    "outlive": cluster.ForceSnapshotFault,
    "move-replicas": cluster.MoveReplicasFault,
    "drain-node": cluster.DrainNodeFault,
    "workers": clients.DisruptWorkersFault,
    "application": application.StrikeApplicationFault,
}
_WITHOUT_PROXIES: dict[str, type[Fault[Any]]] = {
    "cut": peer_messages.SilenceFault,
    "disturb": peer_messages.MessageDelayFault,
    "outlive": cluster.InNodeForceSnapshotFault,
}
_WITHOUT_DISKS: dict[str, type[Fault[Any]]] = {
    "disk-full": ld_preload.NoSpaceFault,
    "power-cut": disk.UnsyncedLossFault,
}


def fault_class(plan: FaultPlan, capabilities: Capabilities) -> type[Fault[Any]]:
    """Return the class that implements a fault, or a fallback class if root access or proxies are unavailable."""
    if isinstance(plan, Die) and plan.write is not None:
        return crash_points.CrashAtRaftWriteFault
    if isinstance(plan, StrikeApplication) and plan.when is not None:
        return application.KillAtMomentFault
    instead: dict[str, type[Fault[Any]]] = {}
    if capabilities.why_no_proxies:
        instead |= _WITHOUT_PROXIES
    if capabilities.why_no_disks:
        instead |= _WITHOUT_DISKS
    return instead.get(plan.fault, _CLASSES[plan.fault])
