"""Commands accept the names of queues and exchanges as AMQP clients write them."""

from __future__ import annotations

import pytest

from raftmq.cli.command_runner import stored_patterns
from raftmq.common.virtual_hosts import stored_acl_name


@pytest.mark.parametrize("name", ["*", "~*", "live~*", ".*", "app_x*", "pdf_x3a_*", "orders", "a*b", ":" * 99 + "*"])
def test_stored_or_invalid_acl_name_is_unchanged(name: str) -> None:
    assert stored_acl_name(name) == name


def test_pattern_is_escaped_except_for_its_wildcards() -> None:
    written = ["pdf:render", "/eu~pdf:*", "a@[!0-9]?", "orders.*"]
    assert stored_patterns(written) == ["pdf_x3a_render", "_x2f_eu~pdf_x3a_*", "a_x40_[!0-9]?", "orders.*"]
