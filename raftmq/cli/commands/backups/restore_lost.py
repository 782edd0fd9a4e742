"""``raftmq cluster restore-lost`` repairs records that every replica has lost with their copies in a backup."""

from __future__ import annotations

from contextlib import ExitStack

import typer

from raftmq.cli import output
from raftmq.cli.backup_location import (
    AtOption,
    BackupArgument,
    BackupLocation,
    KeyFileOption,
    PointOption,
    ScratchOption,
    translate_backup_errors,
)
from raftmq.cli.command_runner import JsonOption, Target, TopicArgument, Work, client_command
from raftmq.cli.commands.backups.restore_selection import TopicSelection
from raftmq.cli.commands.operations.cluster_operations import (
    FirstLostOption,
    LastLostOption,
    PartitionArgument,
)
from raftmq.cli.exit_codes import CommandError, ExitCode


@client_command
def restore_lost(
    target: Target,
    backup: BackupArgument,
    topic: TopicArgument,
    partition: PartitionArgument,
    first: FirstLostOption,
    last: LastLostOption,
    at: AtOption = None,
    point: PointOption = None,
    key_file: KeyFileOption = None,
    scratch: ScratchOption = None,
    as_json: JsonOption = False,
) -> Work:
    """Repair records that damage has destroyed on every replica, from a backup. The cluster keeps running.

    'raftmq cluster status' names such offsets. The nodes accept only copies that match the checksums of their own log,
    so a wrong backup changes nothing.
    """
    # Import lazily, so that other commands start without loading the storage engine.
    from raftmq.node.backup.backup_reader import open_backup, read_entries
    from raftmq.node.backup.entry_copies import newest_first

    if last < first:
        raise typer.BadParameter("it must not be below --first", param_hint="--last")
    selection = TopicSelection([topic], ())
    with (
        translate_backup_errors(),
        ExitStack() as opening,
    ):  # A download has an event loop of its own, so it comes first.
        local = opening.enter_context(BackupLocation(backup, at, point, key_file, scratch).open_directory(selection))
        held = {
            (copy.topic.name, int(copy.partition.partition)): copy
            for copy in open_backup(local.directory, selection).partitions
        }
        if (topic, partition) not in held:
            raise CommandError(f"the backup does not hold {topic}/{partition}", code=ExitCode.USAGE)
        opened = opening.pop_all()

    async def offer() -> None:
        restored = 0
        entries = read_entries(local.directory, held[topic, partition])
        with translate_backup_errors(), opened:
            async with target.client_during_outage() as client:
                for copies in newest_first(entries, range(first, last + 1), scratch):
                    restored += await client.cluster.restore_lost_records(topic, partition, copies)
        message = f"restored {output.format_count(restored, 'record')} of {topic}/{partition}"
        output.show_result({"offsets": restored}, message, as_json=as_json)
        if not restored:
            raise CommandError(
                "either nothing is lost at these offsets, or the backup has no copy of it",
                hint="'raftmq cluster status' lists what is lost. The backup must be of this cluster, and newer than "
                "those records. Records that were given up cannot be restored",
            )

    return offer()
