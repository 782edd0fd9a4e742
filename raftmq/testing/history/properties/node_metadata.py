"""Checks the metadata that nodes serve (properties C1, C3 and C6), and their resource usage."""

from __future__ import annotations

from collections import Counter

from raftmq.testing.history.history import History, ReportedMetadata, ResourceMeasurement
from raftmq.testing.history.properties.check_result import Findings, format_seconds


def metadata_versions(history: History) -> Findings:
    """C1. The metadata version that a process serves never decreases.

    Nodes that serve the same version serve the same metadata, and all nodes have the same version in the end.
    """
    findings = Findings()
    newest: dict[tuple[int, int, int], int] = {}
    first: dict[int, ReportedMetadata] = {}
    for metadata in history.metadata:
        if not metadata.version:
            continue  # a node that has just started has no metadata yet
        findings.examined += 1
        before = newest.get((metadata.node, metadata.store, metadata.boot), 0)
        if metadata.version < before:
            findings.add(
                f"node {metadata.node} served metadata version {metadata.version} at {format_seconds(metadata.time)}, "
                f"after version {before}"
            )
        newest[metadata.node, metadata.store, metadata.boot] = max(before, metadata.version)
        other = first.setdefault(metadata.version, metadata)
        if (metadata.topics, metadata.nodes, metadata.digest) != (other.topics, other.nodes, other.digest):
            findings.add(
                f"metadata version {metadata.version} differs between node {other.node} (at "
                f"{format_seconds(other.time)}) and node {metadata.node} (at {format_seconds(metadata.time)}): "
                f"{_describe_difference(other, metadata)}"
            )
    versions = {served.node: served.version for served in history.metadata if served.is_last}
    if len(set(versions.values())) > 1:
        listed = ", ".join(f"node {node} has {version}" for node, version in sorted(versions.items()))
        findings.add(f"the nodes serve different metadata versions at the end of the run: {listed}")
    return findings


def _describe_difference(served: ReportedMetadata, other: ReportedMetadata) -> str:
    if served.nodes != other.nodes:
        return f"nodes {list(served.nodes)} and {list(other.nodes)}"
    names = sorted(set(served.topics) | set(other.topics))
    name = next((name for name in names if served.topics.get(name) != other.topics.get(name)), None)
    if name is None:
        return f"{served.digest} and {other.digest}"
    return f"topic {name} is {served.topics.get(name)} on the first and {other.topics.get(name)} on the second"


def assignments(history: History) -> Findings:
    """C3. Every partition is assigned to distinct nodes that the cluster knows, never to fewer than its topic asks for,
    and in the end to exactly as many."""
    findings = Findings()
    judged: set[tuple[int, bool]] = set()
    for served in history.metadata:
        # `metadata_versions` checks that nodes with the same version report the same metadata.
        if (served.version, served.is_last) not in judged:
            judged.add((served.version, served.is_last))
            _check_assignments(findings, served)
    return findings


def _check_assignments(findings: Findings, served: ReportedMetadata) -> None:
    for name, topic in sorted(served.topics.items()):
        for partition, replicas in enumerate(topic.replicas):
            findings.examined += 1
            where = f"{name}/{partition}, in metadata version {served.version} at {format_seconds(served.time)},"
            if len(set(replicas)) != len(replicas):
                findings.add(f"{where} is assigned to one node twice: {list(replicas)}")
            if unknown := [node for node in replicas if node not in served.nodes]:
                findings.add(f"{where} is assigned to unknown nodes: {unknown}")
            # There may be more replicas while a replica is being replaced, or the factor is changing.
            is_exact = served.is_last or (served.is_exact and not topic.is_resized)
            if len(replicas) < topic.factor or (is_exact and len(replicas) > topic.factor):
                findings.add(f"{where} has {len(replicas)} replicas, but its replication factor is {topic.factor}")


def incarnations(history: History) -> Findings:
    """C6. No two processes serve with the same node id, disk and boot count, and the boot count grows on restart."""
    findings = Findings()
    processes: dict[tuple[int, int, int], int] = {}
    newest: dict[tuple[int, int], int] = {}
    for served in history.metadata:
        findings.examined += 1
        process = processes.setdefault((served.node, served.store, served.boot), served.process)
        if process != served.process:
            findings.add(
                f"processes {process} and {served.process} both served with boot count {served.boot} as node "
                f"{served.node}, the latter at {format_seconds(served.time)}"
            )
        if served.boot < newest.get((served.node, served.store), 0):
            findings.add(
                f"node {served.node} served with boot count {served.boot} at {format_seconds(served.time)}, after boot "
                f"count {newest[served.node, served.store]}"
            )
        newest[served.node, served.store] = max(served.boot, newest.get((served.node, served.store), 0))
    return findings


ALLOWED_INCREASE = {"threads": 32, "files": 48, "memory_bytes": 256 << 20}
"""The allowed increase. Processes start threads for blocking calls when needed, up to a number that depends on the
processors, and stores fill their caches."""


def resources(history: History) -> Findings:
    """Nodes do not leak threads, open files or memory.

    When the cluster is idle again, nodes have about as many threads and open files, and as much memory, as before the
    first fault. Because they had only just started then, they may grow by 5 % plus 32 threads, 48 files or 256 MiB.
    Open files do not include RocksDB's table files, which grow with the data.
    """
    findings = Findings()
    first: dict[int, ResourceMeasurement] = {}
    for usage in history.resources:
        before = first.setdefault(usage.node, usage)
        if before is usage:
            continue
        for name, more in ALLOWED_INCREASE.items():
            was = getattr(before, name)
            now = getattr(usage, name)
            findings.examined += 1
            if now > 1.05 * was + more:
                findings.add(
                    f"node {usage.node}: {name.replace('_', ' ')} grew from {was:,} before the faults to {now:,} after "
                    f"them{_describe_open_file_growth(before, usage) if name == 'files' else ''}"
                )
    return findings


def _describe_open_file_growth(before: ResourceMeasurement, after: ResourceMeasurement) -> str:
    """Describe the kinds of open files that grew, the largest increase first."""
    grown = Counter(after.file_kinds) - Counter(before.file_kinds)
    return f" ({', '.join(f'{kind} +{more}' for kind, more in grown.most_common())})" if grown else ""
