"""Compares the objects in the bucket with the committed logs, for the invariant on the log start."""

from __future__ import annotations

from raftmq.common.ids import GroupId, LogIndex, Offset
from raftmq.core.partition import commands
from raftmq.core.records.log_entry import CorruptEntry, decode
from raftmq.core.records.manifest import RemoteSegment
from raftmq.node.storage.segments.file_format import decode_index, index_bytes, iterate_block_entries
from raftmq.node.tiering import layout
from raftmq.testing.sim.invariants.base import ReplicaObservation
from raftmq.testing.sim.scenarios.retention_scenario import CommittedLog, CommittedLogs


class EvictionChecker:
    def __init__(self, histories: CommittedLogs) -> None:
        self._histories = histories
        self._verified_segments: dict[str, tuple[RemoteSegment, bytes]] = {}
        self._last_passed_inputs: dict[tuple[int, GroupId], tuple[object, ...]] = {}
        """What the last successful check of each replica depended on."""

    def describe_unreadable_record(self, observation: ReplicaObservation, newest_start: Offset) -> str:
        """Describe a record that the replica has evicted and cannot read back, or return an empty string.

        The replica's manifest must name an object for each record from its log start on. From `newest_start` on, which
        is the highest log start of any replica, the object must exist and hold the committed entries.
        """
        replica = observation.group
        objects = observation.process.object_store.objects
        manifest = replica.manifest
        offset = observation.log_start
        end = replica.row.anchor.offset
        assert manifest is not None
        inputs = (
            replica,
            offset,
            end,
            len(manifest),
            manifest.next_index,
            observation.process.object_store.requests["delete"],
            len(objects),
        )
        if self._last_passed_inputs.get(place := (observation.process.number, observation.group_id)) == inputs:
            return ""
        for segment in manifest.segments_after_offset(offset):
            if offset >= end or segment.first_offset > offset:
                break
            key = layout.segment_key(observation.process.core.controller.cluster_id, observation.group_id, segment.name)
            if segment.next_offset > newest_start and self._verified_segments.get(key) != (segment, objects.get(key)):
                if key not in objects:
                    return f"offset {offset} was evicted, but the bucket has no object {key}"
                if problem := _describe_segment_mismatch(
                    self._histories.for_group(observation.group_id), segment, objects[key], newest_start
                ):
                    return f"offset {offset} was evicted, but {key} {problem}"
                self._verified_segments[key] = segment, objects[key]
            offset = segment.next_offset
        if offset < end:
            return f"offset {offset} was evicted, but the manifest has no segment for it"
        self._last_passed_inputs[place] = inputs
        return ""


def _describe_segment_mismatch(history: CommittedLog, segment: RemoteSegment, content: bytes, log_start: Offset) -> str:
    later = (history.entry(LogIndex(index)) for index in range(segment.last_index + 1, len(history.chains)))
    proposed = (
        commands.decode(entry.inline, entry.version)
        for entry in later
        if not entry.count and entry.version == commands.TIER_VERSION
    )
    if not any(isinstance(command, commands.OffloadCommand) and command.segment == segment for command in proposed):
        return "is not named by a committed entry"
    try:
        stored = [
            decode(entry.row, content[entry.payload_at : entry.payload_at + entry.payload_bytes])
            for block in decode_index(content[-index_bytes(segment.blocks) :], segment.index_crc)
            for entry in iterate_block_entries(block, content[block.position : block.position + block.rows_bytes], 0)
        ]
    except CorruptEntry as error:
        return f"is damaged: {error}"
    committed = [history.entry(LogIndex(index)) for index in range(segment.first_index, segment.last_index + 1)]
    if [history.original(entry, log_start) for entry in stored] != committed:
        return "differs from the committed entries"
    if (stored[0].base_offset, stored[-1].next_offset) != (segment.first_offset, segment.next_offset):
        return "has other offsets than its row in the manifest"
    return ""
