"""Restores one node from a backup."""

from __future__ import annotations

from pathlib import Path

from raftmq.common.ids import NodeId
from raftmq.node.backup.backup_reader import open_backup
from raftmq.node.backup.restore_writer import plan_restore, restore_node
from tests.node.backup.cluster import RESTORE_ID, config

ONE = NodeId(1)


def restore(backup: Path, directory: Path) -> None:
    opened = open_backup(backup)
    restore_node(opened, plan_restore(opened, config(1, 2, 3), RESTORE_ID), ONE, directory, lambda _: None)
