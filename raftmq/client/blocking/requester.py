"""Provides the blocking version of the requester."""

from __future__ import annotations

from typing import TYPE_CHECKING, Unpack

from raftmq.client.blocking.facade import Facade
from raftmq.client.options import RequestOptions
from raftmq.client.publishing.requester import Requester
from raftmq.client.types import ConsumedRecord, Value
from raftmq.client.values import UNTYPED

if TYPE_CHECKING:
    from typing_extensions import TypeForm


class BlockingRequester(Facade[Requester]):
    """The blocking version of `Requester`, which several threads can share."""

    _what = "requester"

    def request[R = bytes | None](
        self, value: Value, *, reply: TypeForm[R] = UNTYPED, **options: Unpack[RequestOptions]
    ) -> ConsumedRecord[R]:
        """Send a request, and return the first reply. See `Requester.request`."""
        return self._thread.run(self._inner.request(value, reply=reply, **options))
