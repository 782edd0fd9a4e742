"""Replaces the source's seals (``core.records.header_signatures``) on copied records with the destination's."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

from raftmq.common import rpc_methods
from raftmq.core.records.header_signatures import replace_seal, seal_names
from raftmq.errors import PermissionDenied
from raftmq.mirror.batch_builder import BATCH_BYTES, parse_record
from raftmq.mirror.connection import MirrorConnection
from raftmq.mirror.source import RecordSlice, Warn
from raftmq.v1 import mirrors_pb2, types_pb2

RETRY_S = 30.0


class SealRenewer:
    """Has the source verify each seal, and the destination sign only those that were valid.

    So neither secret leaves its cluster, and a forged seal stays invalid. If a cluster refuses, records are copied with
    the source's seals, because losing them would be worse than distrusting their headers.
    """

    def __init__(self, source: MirrorConnection, destination: MirrorConnection, warn: Warn) -> None:
        self._source = source
        self._destination = destination
        self._warn = warn
        self._retry_at = 0.0

    async def renew(self, topic: str, source_slice: RecordSlice) -> None:
        now = asyncio.get_running_loop().time()
        if now < self._retry_at:
            return
        try:
            for records in _sealed_record_chunks(source_slice):
                await self._renew(topic, records)
                for index, record in records.items():
                    source_slice.records[index] = types_pb2.RecordSet(records=[record]).SerializeToString()
        except PermissionDenied as error:
            self._retry_at = now + RETRY_S
            self._warn(
                f"records are copied without new seals, so this cluster will distrust their senders and origins: "
                f"{error.message}"
            )

    async def _renew(self, topic: str, records: dict[int, types_pb2.Record]) -> None:
        check = mirrors_pb2.VerifySealsRequest(topic=topic, records=records.values())
        valid = (await self._source.read(rpc_methods.VERIFY_SEALS, check)).seals
        if not valid:
            return
        request = mirrors_pb2.SignRecordsRequest(records=check.records, seals=valid)
        signed = await self._destination.read(rpc_methods.SIGN_RECORDS, request)
        in_order = list(records.values())
        for seal in signed.seals:
            replace_seal(seal.name, in_order[seal.record], seal.value)


def _sealed_record_chunks(source_slice: RecordSlice) -> Iterator[dict[int, types_pb2.Record]]:
    """Yield the records that have seals by their index, as many at a time as fit into a request."""
    records = dict[int, types_pb2.Record]()
    size = 0
    for index, encoded in enumerate(source_slice.records):
        if b"seal" in encoded and seal_names(record := parse_record(encoded)):
            if records and size + len(encoded) > BATCH_BYTES:
                yield records
                records = {}
                size = 0
            records[index] = record
            size += len(encoded)
    if records:
        yield records
