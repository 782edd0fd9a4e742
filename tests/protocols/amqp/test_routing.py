"""Parsing the ``x-delay`` header of a message."""

from __future__ import annotations

from decimal import Decimal
from math import inf, nan

import pytest

from raftmq.protocols.amqp.routing import Route
from raftmq.protocols.amqp.wire.message_envelope import NO_ENVELOPE
from raftmq.settings import DELAY_MS_MAX


@pytest.mark.parametrize(
    ("given", "delay_ms"),
    [
        *((given, 1_500) for given in (1_500, 1_500.7, Decimal("1500.5"), "1500", "1500.0", b"1500")),
        *((given, 0) for given in (-1_500, nan, "soon", "", [1_500], None)),
        *((given, DELAY_MS_MAX) for given in (2**62, inf, "9" * 5_000)),
    ],
    ids=lambda value: repr(value)[:20],
)
def test_x_delay_header_accepts_any_numeric_type(given: object, delay_ms: int) -> None:
    assert Route((), may_delay=True).delay_ms(NO_ENVELOPE.with_changes(headers={"x-delay": given})) == delay_ms
