"""Disk faults: full disks, damaged files and power cuts.

A power cut uses a separate file system for the node. Without root, the node is killed and its unsynced data is rolled
back.
"""

from __future__ import annotations

import asyncio
import errno
import os
import shutil
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from random import Random

from raftmq.common.ids import NodeId
from raftmq.common.polling import poll_until
from raftmq.core.records.log_entry import CorruptEntry
from raftmq.node.storage.parity.files import ParityFiles
from raftmq.node.storage.segments.file_format import decode_index, index_bytes, iterate_block_entries
from raftmq.testing.chaos import disk_mounts, shim
from raftmq.testing.chaos.fault_schema import BitRot, Damage, DiskFull, FlipBit, PowerCut
from raftmq.testing.chaos.faults.base import Fault, MountFault, NotAsPlanned, PreloadFault
from raftmq.testing.chaos.shim.power_loss import SyncTable
from raftmq.testing.cluster_launcher import NodeProcesses

COMES_UP_SECONDS = 20.0
REPAIRED = "repaired"
NO_SPACE = os.strerror(errno.ENOSPC)
SYNCED = "chaos-synced"
UNSYNCED = "chaos-unsynced"
_PATTERNS = {
    "wal": "*.log",
    "segment": "*.seg",
    "sst": "*.sst",
    "manifest": "MANIFEST-*[0-9]",
    "current": "CURRENT",
    "marker": "marker",
}


class DiskFullFault(MountFault[DiskFull]):
    """Fills a node's file system. A node that gets ENOSPC stops, and is restarted when the fault is healed.

    The proof is that a write next to the node's files gets ENOSPC, or that no more than the planned space is free.
    """

    @property
    def title(self) -> str:
        nearly = "nearly " if self.plan.leave_bytes else ""
        return f"disk {nearly}full on node {self.plan.target}"

    async def inject(self) -> None:
        (node,) = self.targets = self.choose()
        if self.plan.leave_bytes:
            self.proof.fired = await asyncio.to_thread(_fill_disk_leaving, self._ballast_file, self.plan.leave_bytes)
        else:
            self.proof.fired = await asyncio.to_thread(_fill_disk, self._ballast_file)
        self.proof.evidence |= {
            "ballast_bytes": self._ballast_file.stat().st_size,
            "free_bytes": _free_bytes(self._ballast_file),
            "node_stopped": await self.wait_for_node_exit(node),
        }

    async def heal(self) -> None:
        self._ballast_file.unlink(missing_ok=True)
        await self.restart_exited_targets()

    @property
    def _ballast_file(self) -> Path:
        return self.run_context.data_directory(self.plan.target) / disk_mounts.BALLAST


def _fill_disk(path: Path) -> bool:
    """Write until the disk is full. Returns whether it is."""
    with path.open("ab", buffering=0) as file:
        for size in (1 << 20, 4096, 1):
            try:
                while True:
                    file.write(bytes(size))
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    return False
    return True


def _free_bytes(beside: Path) -> int:
    stats = os.statvfs(beside.parent)
    return stats.f_bavail * stats.f_frsize


def _fill_disk_leaving(path: Path, left: int) -> bool:
    """Write until no more than `left` bytes are free, and return whether that succeeded."""
    with path.open("ab", buffering=0) as file:
        while (free := _free_bytes(path)) > left:
            file.write(bytes(min(1 << 20, free - left)))
    return _free_bytes(path) <= left


class PowerCutFault(MountFault[PowerCut]):
    """Cuts the power of a node's file system.

    The proof is that of two files written just before, only the synced one survives.
    """

    words = "power cut of {where}"

    async def inject(self) -> None:
        self.targets = self.choose()
        directories = [self.run_context.data_directory(node) for node in self.targets]
        await asyncio.to_thread(_write_markers, directories)
        self.confirm_role()
        for directory in directories:
            disk_mounts.cut_power(directory)
        await asyncio.gather(*(self.run_context.processes.kill(node) for node in self.targets))

    async def heal(self) -> None:
        lost = {}
        for node in self.targets:
            await asyncio.to_thread(disk_mounts.restore_power, self.run_context.data_directory(node))
            lost[str(node)] = await asyncio.to_thread(_surviving_markers, self.run_context.data_directory(node))
        self.proof.evidence["files_after"] = lost
        self.proof.fired = bool(lost) and all(markers == [SYNCED] for markers in lost.values())
        await self.restart_exited_targets()


def _write_markers(directories: Sequence[Path]) -> None:
    for directory in directories:
        with (directory / SYNCED).open("wb") as file:
            file.write(b"x")
            file.flush()
            os.fsync(file.fileno())
        (directory / UNSYNCED).write_bytes(b"x")


def _surviving_markers(directory: Path) -> list[str]:
    """Return which of the synced and the unsynced marker file survived the power cut. Both are then removed, because a
    node rejects unknown files in its data directory."""
    markers = []
    for name in (SYNCED, UNSYNCED):
        path = directory / name
        if path.exists():
            if path.stat().st_size:
                markers.append(name)
            path.unlink()
    return markers


class FileDamageFault(Fault[Damage]):
    """Damages a file of a stopped node.

    The node may refuse to start, and the others must continue without it. The proof is that the file has changed.
    """

    injected_by = "damaged files"

    @property
    def title(self) -> str:
        where = "the directory" if self.plan.what == "wipe" else f"a {self.plan.file} file"
        return f"{self.plan.what} {where} of {self.where}"

    async def inject(self) -> None:
        (node,) = self.targets = self.choose()
        directory = self.run_context.data_directory(node)
        await self.kill_targets()
        self.proof.evidence["node"] = node
        if self.plan.what == "wipe":
            files = sum(1 for path in directory.rglob("*") if path.is_file())
            await asyncio.to_thread(shutil.rmtree, directory)
            self.proof.evidence["files_gone"] = files
            self.proof.fired = files > 0 and not directory.exists()
            return
        path = _largest_file_of_kind(directory, self.plan.file)
        before = path.read_bytes()
        self.proof.evidence |= {"file": path.name, **_damage_file(path, self.plan.what)}
        self.proof.fired = not path.exists() or path.read_bytes() != before

    async def heal(self) -> None:
        processes = self.run_context.processes
        answering = self.run_context.observer.answering
        if not self.targets or processes.pid(self.targets[0]) is not None:
            return
        (node,) = self.targets
        await processes.start(node)
        await poll_until(lambda: processes.pid(node) is None or answering[node], COMES_UP_SECONDS)
        came_back = answering[node]
        self.proof.evidence["came_back"] = came_back
        self.proof.evidence["said_of_its_disk"] = _last_line(processes.log_file(node), "disk")
        self.proof.evidence["said_last"] = _last_line(processes.log_file(node))
        if not came_back:
            self.run_context.given_up.add(node)


class BitRotFault(Fault[BitRot]):
    """Flips bits in the records of running or stopped nodes. The proof is that a file of each has changed."""

    injected_by = "damaged files"
    words = "bit rot on {where}"

    async def inject(self) -> None:
        self.targets = self.choose()
        flipped = {}
        for turn, node in enumerate(self.targets):
            paths = sorted(self.run_context.data_directory(node).rglob(_PATTERNS["segment"]))
            flipped[str(node)] = sum(
                [await asyncio.to_thread(_damage_record, path, turn, len(self.targets)) for path in paths]
            )
        self.proof.evidence["records_damaged"] = flipped
        self.proof.fired = all(flipped.values())

    async def heal(self) -> None:
        """The nodes have to do that."""


def _damage_record(path: Path, turn: int, turns: int) -> bool:
    """Damage the first record whose log index leaves the remainder `turn`. Return whether the file has one."""
    with suppress(FileNotFoundError, CorruptEntry), path.open("r+b") as file:  # Its node may be changing it.
        content = file.read()
        size = index_bytes(int.from_bytes(content[-8:-4]))
        crc = int.from_bytes(content[-4:])
        for block in decode_index(content[-size:], crc):
            for entry in iterate_block_entries(block, content[block.position : block.position + block.rows_bytes], 0):
                if entry.payload_bytes and entry.log_index % turns == turn:
                    os.pwrite(file.fileno(), bytes([content[entry.payload_at] ^ 0x10]), entry.payload_at)
                    return True
    return False


RESTART_S = 0.1


class FlipBitFault(Fault[FlipBit]):
    """Flips a bit in any file of running or stopped nodes. The proof is that a file of each has changed."""

    injected_by = "damaged files"
    words = "a flipped bit on {where}"

    async def inject(self) -> None:
        self.targets = self.choose()
        flipped = {}
        for node in self.targets:
            flipped[str(node)] = await asyncio.to_thread(
                _flip_bit_in_random_file, self.run_context.data_directory(node), self.run_context.rng
            )
        self.proof.evidence["flipped"] = flipped
        self.proof.fired = all(flipped.values())

    async def heal(self) -> None:
        """The nodes repair the damage themselves."""


async def keep_restarting_nodes(
    processes: NodeProcesses, cause: str, is_allowed: Callable[[], bool] = lambda: True
) -> None:
    """Keep restarting the nodes that ask for it with their exit code, as the systemd unit does, if their last log line
    has `cause`. A node may meet a flipped bit, or the error that a full disk has left in RocksDB, at any later time."""
    while True:
        for node in processes.nodes:
            is_asked = processes.exit_status(node) == os.EX_TEMPFAIL and is_allowed()
            if is_asked and cause in _last_line(processes.log_file(node)):
                await processes.start(node)
        await asyncio.sleep(RESTART_S)


def _flip_bit_in_random_file(directory: Path, rng: Random) -> str:
    """Flip a bit and say which, or return an empty string if there is no file. Each kind of file is equally likely."""
    kinds: dict[str, list[Path]] = {}
    for path in sorted(directory.rglob("*")):
        kinds.setdefault(path.suffix if path.suffix[1:].isalpha() else path.name[:3], []).append(path)
    for paths in rng.sample(list(kinds.values()), len(kinds)):
        for path in rng.sample(paths, len(paths)):
            with suppress(FileNotFoundError, IsADirectoryError), path.open("r+b") as file:
                if size := os.fstat(file.fileno()).st_size:
                    at, bit = divmod(rng.randrange(8 * size), 8)
                    if ParityFiles(path.parent).awaits_parity(path.name, at):
                        continue  # Damage there counts as the loss of the disk, which needs an operator.
                    os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, at)[0] ^ 1 << bit]), at)
                    return f"{path.name}, byte {at} of {size}"
    return ""


def _largest_file_of_kind(directory: Path, kind: str) -> Path:
    """Return the largest file of a kind. Raises NotAsPlanned if there is none."""
    paths = [p for p in directory.rglob(_PATTERNS[kind]) if p.is_file() and (p.stat().st_size or kind == "current")]
    if not paths:
        raise NotAsPlanned(f"{directory.name} has no {kind} file to damage")
    return max(sorted(paths), key=lambda path: path.stat().st_size)


def _damage_file(path: Path, what: str) -> dict[str, int]:
    size = path.stat().st_size
    if what == "delete":
        path.unlink()
        return {"bytes_gone": size}
    if what == "truncate":
        os.truncate(path, size // 2)
        return {"bytes_gone": size - size // 2}
    with path.open("r+b") as file:
        at = _length_without_padding(file.read()) // 2
        file.seek(at)
        (byte,) = file.read(1)
        file.seek(at)
        file.write(bytes([byte ^ 0x10]))
        file.flush()
        os.fsync(file.fileno())
    return {"bit_flipped_at": at, "of_bytes": size}


def _length_without_padding(content: bytes) -> int:
    """Return the length of a file's content without its trailing preallocated zeros, and at least 1."""
    return max(1, len(content.rstrip(b"\0")))


def _last_line(log: Path, word: str = "") -> str:
    """Return the last line of a log, or the last one that contains `word`."""
    lines = [line for line in log.read_text(errors="replace").splitlines() if word in line]
    return lines[-1][:300] if lines else ""


# -- power cuts without root -------------------------------------------------------------------------------------------


HOLD_SECONDS = 30
"""The delay that is added to syncs of write-ahead logs. It blocks them until the kill, so that there is unsynced data
when the power fails.

Other syncs are not blocked: a node that waits for the sync of its sync checkpoint, which is due after a moment of
idleness, would write nothing to its log.
"""
WRITES_SECONDS = 5.0
"""The time to wait for a write. A node under load writes many times a second."""


class UnsyncedLossFault(PreloadFault[PowerCut]):
    """Imitates a power cut by killing nodes and rolling back their unsynced data.

    The proof is that bytes were rolled back from the write-ahead log of at least one node, and that none were written
    that cannot be rolled back. Other nodes may have had nothing to write once a majority was waiting for its syncs.
    """

    injected_by = "preloaded library: kill, then roll back unsynced writes"
    keeps_synced = True
    words = "power cut of {where}"

    async def inject(self) -> None:
        for node in self.choose_running_targets():
            self.run_context.shims[node][shim.SLOW_LOG_SYNC_US] = HOLD_SECONDS * 1_000_000
        await poll_until(lambda: any(map(self._has_unsynced_log, self.targets)), WRITES_SECONDS, every_s=0.01)
        await self.kill_targets()

    def _has_unsynced_log(self, node: NodeId) -> bool:
        unsynced = self._sync_table(node).unsynced_bytes(self.run_context.data_directory(node))
        return any(path.suffix == ".log" for path in unsynced)

    async def heal(self) -> None:
        taken = {}
        for node in self.targets:
            self.run_context.shims[node][shim.SLOW_LOG_SYNC_US] = 0
            lost = await asyncio.to_thread(
                self._sync_table(node).roll_back_unsynced, self.run_context.data_directory(node)
            )
            logs = sum(count for path, count in lost.items() if path.suffix == ".log")
            taken[str(node)] = [logs, sum(lost.values()) - logs]
        not_kept = sum(self.run_context.shims[node][shim.NOT_KEPT] for node in self.targets)
        self.proof.evidence |= {"bytes_taken_back_of_logs_and_others": taken, "writes_that_cannot_be": not_kept}
        self.proof.fired = any(logs > 0 for logs, _ in taken.values()) and not_kept == 0
        await self.restart_exited_targets()

    def _sync_table(self, node: NodeId) -> SyncTable:
        table = self.run_context.shims[node].synced
        assert table is not None, "the engine enables sync tracking for faults that need it"
        return table
