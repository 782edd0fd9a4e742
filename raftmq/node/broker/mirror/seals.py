"""VerifySeals and SignRecords, with which a mirror carries seals (``core.records.header_signatures``) from one cluster
to another. Any node answers from its own metadata.
"""

from __future__ import annotations

from raftmq.common import rpc_methods
from raftmq.core.records.header_signatures import SEAL_HEADERS, seal_names
from raftmq.errors import InvalidArgument
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.method_table import MethodHandler, unary
from raftmq.node.broker.dispatch.request_validation import expect_at_most
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.v1 import mirrors_pb2

RECORDS_MAX = 20_000
"""A mirror sends 512 KiB at a time, and a seal alone takes more than 40 bytes."""


class SealMethods:
    def __init__(self, view: MetadataView) -> None:
        self._view = view

    def entries(self) -> list[MethodHandler]:
        return [
            unary(rpc_methods.VERIFY_SEALS, self.verify),
            unary(rpc_methods.SIGN_RECORDS, self.sign),
        ]

    async def verify(
        self, request: mirrors_pb2.VerifySealsRequest, context: CallContext
    ) -> mirrors_pb2.VerifySealsResponse:
        expect_at_most(RECORDS_MAX, len(request.records), "records")
        await self._view.wait_until_replayed(context)
        self._view.topic(request.topic)
        seals = self._view.image.users.seals
        response = mirrors_pb2.VerifySealsResponse()
        response.header.CopyFrom(self._view.controller_header())
        for index, record in enumerate(request.records):
            for name in seal_names(record):
                if seals.has_signed(name, record):
                    response.seals.add(record=index, name=name)
        return response

    async def sign(
        self, request: mirrors_pb2.SignRecordsRequest, context: CallContext
    ) -> mirrors_pb2.SignRecordsResponse:
        expect_at_most(RECORDS_MAX, len(request.records), "records")
        wanted = {(seal.record, seal.name) for seal in request.seals}
        if any(index >= len(request.records) or name not in SEAL_HEADERS for index, name in wanted):
            raise InvalidArgument("must name a seal header and one of the records", field="seals")
        await self._view.wait_until_replayed(context)
        seals = self._view.image.users.seals
        response = mirrors_pb2.SignRecordsResponse()
        response.header.CopyFrom(self._view.controller_header())
        if seals.secret:
            for index, name in sorted(wanted):
                response.seals.add(record=index, name=name, value=seals.sign(name, request.records[index]))
        return response
