"""``raftmq restore`` creates the data directories of a new cluster from a backup."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.markup import escape

from raftmq.cli import output
from raftmq.cli.backup_location import (
    AtOption,
    BackupArgument,
    BackupLocation,
    KeyFileOption,
    LocalBackup,
    PointOption,
    ScratchOption,
    is_bucket,
    translate_backup_errors,
)
from raftmq.cli.backup_report import (
    format_time,
    lost_offset_lines,
    missing_partition_lines,
    partial_transaction_warnings,
    transactions_to_json,
)
from raftmq.cli.command_runner import DEFAULT_CONFIG, ConfigOption, JsonOption, exit_on_error, run
from raftmq.cli.commands.backups.backup_bucket import show_points
from raftmq.cli.commands.backups.restore_selection import ExceptOption, OnlyOption, TopicSelection
from raftmq.cli.exit_codes import CommandError, ExitCode
from raftmq.common.durations import format_duration
from raftmq.common.ids import NodeId
from raftmq.config import ClusterConfig, load
from raftmq.core.records.state_machine import TopicKind

if TYPE_CHECKING:
    from raftmq.node.backup.backup_reader import Backup
    from raftmq.node.backup.file_format import LostRecords
    from raftmq.node.backup.restore_plan import RestorePlan
    from raftmq.node.backup.restore_writer import RestoredNode


@exit_on_error()
def restore(
    backup: BackupArgument,
    at: AtOption = None,
    point: PointOption = None,
    list_points: Annotated[bool, typer.Option("--list", help="List the restore points, and restore nothing.")] = False,
    only: OnlyOption = None,
    excepted: ExceptOption = None,
    tiered_objects: Annotated[
        bool,
        typer.Option(
            "--tiered-objects",
            help="Only store the missing or damaged objects of tiered topics again. The cluster may keep running.",
        ),
    ] = False,
    allow_incomplete: Annotated[
        bool,
        typer.Option(
            "--allow-incomplete",
            help="Restore a backup that lacks partitions, records or parts of transactions. Missing partitions are "
            "created empty.",
        ),
    ] = False,
    disable_acls: Annotated[
        bool,
        typer.Option(
            "--disable-acls",
            help="Restore a cluster that enforced ACLs with a cluster.yml that has no 'permissions' section.",
        ),
    ] = False,
    key_file: KeyFileOption = None,
    scratch: ScratchOption = None,
    node: Annotated[
        int | None,
        typer.Option(
            "--node", min=1, metavar="ID", help="Restore only this node, which runs on this host.", show_default=False
        ),
    ] = None,
    restore_id: Annotated[
        str,
        typer.Option(
            "--restore-id",
            metavar="ID",
            help="The id that 'raftmq restore' printed on the first host. Pass it when restoring all other hosts, so "
            "that their nodes form one cluster.",
            show_default=False,
        ),
    ] = "",
    config: ConfigOption = DEFAULT_CONFIG,
    as_json: JsonOption = False,
) -> None:
    """Create the data directories of a new cluster from a backup. No node needs to be running.

    The nodes are those in cluster.yml. Their number and addresses can differ from the original cluster. Nothing is
    overwritten: the data directories must be empty or not exist yet. From a bucket, the newest restore point is
    restored unless --at or --point chooses another.
    """
    location = BackupLocation(backup, at, point, key_file, scratch)
    if list_points:
        at_ms = location.at_ms()
        run(lambda: show_points(backup, at_ms, as_json=as_json))
        return
    if restore_id and point is None and is_bucket(backup):
        raise typer.BadParameter(
            "it needs the --point that the first host printed, because all hosts must restore the same restore point",
            param_hint="--restore-id",
        )
    cluster = load(config)
    selection = TopicSelection(only or (), excepted or ())
    if tiered_objects:
        _repair_tiered_storage(cluster, location, selection, as_json=as_json)
        return
    with translate_backup_errors(), ExitStack() as stack:
        # Import lazily, so that other commands start without loading the storage engine.
        from raftmq.node.backup.restore_writer import (
            check_directory_empty,
            check_disk_space,
            check_restore_id,
            new_restore_id,
            plan_restore,
            restore_node,
        )

        nodes = _local_process_ids(cluster, node)
        if restore_id:
            check_restore_id(restore_id, datetime.now(UTC))
        for node_id in nodes:
            check_directory_empty(cluster.node(node_id).data_directory)
        local = stack.enter_context(location.open_directory(selection))
        status = stack.enter_context(output.notices.status(escape(f"reading {local}")))
        opened = _open_selected_backup(local, selection)
        used_id = restore_id or new_restore_id()
        if not disable_acls:
            _check_keeps_acls(opened, cluster)
        plan = plan_restore(opened, cluster, used_id)
        if not allow_incomplete:
            _check_complete(opened, plan, was_chosen=point is not None)
        check_disk_space(opened, plan, {node_id: cluster.node(node_id).data_directory for node_id in nodes})
        done: list[RestoredNode] = []
        for node_id in nodes:
            written = 0

            def progress(count: int, node_id: NodeId = node_id) -> None:
                nonlocal written
                written += count
                status.update(f"node {node_id}: {output.size(written)} written")

            done.append(restore_node(opened, plan, node_id, cluster.node(node_id).data_directory, progress))
    if as_json:
        output.show_json(
            _restore_to_json(opened, plan, used_id, done) | ({"point": local.point.id} if local.point else {})
        )
    else:
        for line in partial_transaction_warnings(plan.transactions):
            output.print_notice(line)
        _show_restored_nodes(opened, done)
        if not restore_id:
            options = (
                selection.arguments + ["--allow-incomplete"] * allow_incomplete + ["--disable-acls"] * disable_acls
            )
            _show_other_host_commands(cluster, used_id, done, local, key_file, options)


def _check_keeps_acls(backup: Backup, cluster: ClusterConfig) -> None:
    if backup.metadata.image.acl_enforcement.is_required and cluster.permissions is None:
        raise CommandError(
            "the backup is of a cluster that enforces ACLs, but cluster.yml has no 'permissions' section",
            hint="add the section, or pass --disable-acls to give every client full access",
            code=ExitCode.REFUSED,
        )


def _check_complete(backup: Backup, plan: RestorePlan, *, was_chosen: bool) -> None:
    """Raise CommandError if the backup lacks data. A restore point's missing partitions are accepted if it
    `was_chosen` by its id, because the list of restore points shows that it is incomplete."""
    gaps = [] if was_chosen else missing_partition_lines(backup.missing)
    gaps += lost_offset_lines(_lost_records(backup))
    if plan.transactions.partial:
        gaps.append("some committed transactions are partial")
    if gaps:
        raise CommandError(
            "\n  ".join(["the backup is incomplete, so nothing was restored:", *gaps]),
            hint="restore another backup, or pass --allow-incomplete to restore what this one has",
            code=ExitCode.REFUSED,
        )


def _open_selected_backup(local: LocalBackup, selection: TopicSelection) -> Backup:
    from raftmq.node.backup.backup_reader import open_backup

    backup = open_backup(local.directory, selection)
    selection.check([name for name, topic in backup.metadata.image.topics.items() if topic.kind is TopicKind.RECORDS])
    return backup


def _repair_tiered_storage(
    cluster: ClusterConfig, location: BackupLocation, selection: TopicSelection, *, as_json: bool
) -> None:
    from raftmq.node.backup.tier_repair import LostObject, repair
    from raftmq.server.object_store import open_tiered_store

    if cluster.tiered_storage is None:
        raise CommandError("cluster.yml has no tiered_storage, so there are no objects to store", code=ExitCode.USAGE)
    repairs: list[LostObject] = []

    async def work(backup: Backup) -> None:
        store = open_tiered_store(cluster.tiered_storage)
        assert store is not None
        with translate_backup_errors():
            async for gap in repair(backup, store):
                repairs.append(gap)
                output.print_notice(
                    f"offsets {gap.first_offset} to {gap.next_offset - 1} of partition {gap.partition} of {gap.topic}: "
                    + ("stored again" if gap.is_stored else "the backup lacks them too")
                )

    with translate_backup_errors(), location.open_directory(selection) as local:
        backup = _open_selected_backup(local, selection)
        run(lambda: work(backup))
    stored = sum(gap.is_stored for gap in repairs)
    if as_json:
        output.show_json({**local.to_json(), "objects": [asdict(gap) for gap in repairs]})
    else:
        output.console.print(f"stored {output.format_count(stored, 'object')} again", markup=False)
    if stored < len(repairs):
        raise CommandError("some objects are still lost", hint="try an earlier backup or restore point")


def _local_process_ids(cluster: ClusterConfig, node: int | None) -> list[NodeId]:
    """Return the ids of all broker processes to restore on this host. Raises ConfigError or CommandError."""
    if node is not None:
        host = cluster.host(node)
        return [host.node_id, *host.siblings]
    if len({entry.host for entry in cluster.nodes}) > 1:
        raise CommandError(
            "the nodes of this cluster run on different hosts: use --node to select the one on this host",
            code=ExitCode.USAGE,
        )
    return list(cluster.process_ids)


def _show_restored_nodes(backup: Backup, done: list[RestoredNode]) -> None:
    for node in done:
        output.console.print(
            f"node {node.node}: {output.format_count(node.partitions, 'partition')}, {output.size(node.bytes)}, "
            f"in {node.directory}",
            markup=False,
            soft_wrap=True,
        )
    for topic in backup.left_out:
        output.print_notice(f"topic {topic.name} is skipped because it was created during the backup")
    if backup.excluded:
        output.print_notice(f"not restored: {', '.join(topic.name for topic in backup.excluded)}")
    for line in missing_partition_lines(backup.missing):
        output.print_notice(f"{line}. Restored without records")
    for line in (*lost_offset_lines(_lost_records(backup)), *_retention_notices(backup), *_message_ttl_notices(backup)):
        output.print_notice(line)
    output.console.print(f"restored as of {format_time(backup.manifest.began_ms)}", markup=False)


def _retention_notices(backup: Backup) -> Iterator[str]:
    """Yield notices of how long topics with time-based retention keep their restored records."""
    topics: dict[int, list[str]] = {}
    for topic in sorted(
        {held.topic.name: held.topic for held in backup.partitions}.values(), key=lambda topic: topic.name
    ):
        if topic.settings.deletes and topic.settings.retention_ms:
            topics.setdefault(topic.settings.retention_ms, []).append(topic.name)
    for age_ms, names in sorted(topics.items()):
        keeps = f"topic {names[0]} keeps" if len(names) == 1 else f"topics {', '.join(names)} keep"
        yield (
            f"{keeps} the restored records for the retention period of {format_duration(age_ms)}, counted from the "
            "cluster's first start; 'raftmq topic alter NAME retention=0' keeps them forever"
        )


def _message_ttl_notices(backup: Backup) -> Iterator[str]:
    """Yield notices of how long queues with a message TTL keep their restored messages."""
    image = backup.metadata.image
    topics = dict[int, list[str]]()
    for topic in {held.topic.name: held.topic for held in backup.partitions}.values():
        for ttl_ms in {group.settings.message_ttl_ms for group in image.queue_groups_of(topic.topic_id)} - {0}:
            topics.setdefault(ttl_ms, []).append(topic.name)
    for ttl_ms, names in sorted(topics.items()):
        listed = ", ".join(sorted(names))
        yield (
            f"the restored messages in the queues of {listed} expire after {format_duration(ttl_ms)}, counted from the "
            f"cluster's first start"
        )


def _lost_records(backup: Backup) -> list[LostRecords]:
    return [lost for held in backup.partitions for lost in held.lost]


def _show_other_host_commands(
    cluster: ClusterConfig,
    restore_id: str,
    done: list[RestoredNode],
    local: LocalBackup,
    key_file: Path | None,
    options: list[str],
) -> None:
    """Print the command to run on the other hosts to restore their nodes."""
    others = sorted({entry.id for entry in cluster.nodes} - {restored.node for restored in done})
    if others:
        which = ", ".join(map(str, others))
        source = [local.location]
        source += ["--point", local.point.id] if local.point else []
        source += ["--key-file", str(key_file)] if key_file else []
        source += options
        output.print_notice(
            f"on the hosts of the other nodes ({which}), run this within a day, with copies of the same backup and "
            f"cluster.yml:\n  raftmq restore {shlex.join(source)} --node {others[0]} --restore-id {restore_id}"
        )


def _restore_to_json(backup: Backup, plan: RestorePlan, restore_id: str, done: list[RestoredNode]) -> dict[str, object]:
    return {
        "restore_id": restore_id,
        "backup_id": backup.manifest.backup_id,
        "cluster_id": plan.formation.cluster_id,
        "as_of_ms": backup.manifest.began_ms,
        "left_out": [topic.name for topic in backup.left_out],
        "missing": [asdict(missing) for missing in backup.missing],
        "excluded": [topic.name for topic in backup.excluded],
        "lost": [asdict(lost) for lost in _lost_records(backup)],
        **transactions_to_json(plan.transactions),
        "nodes": [asdict(restored) | {"directory": str(restored.directory)} for restored in done],
    }
