"""Tests what ``raftmq cluster status`` reports while a running cluster is being secured."""

from __future__ import annotations

import re
from datetime import UTC, datetime

import pytest

from raftmq.client.types import NodeView
from raftmq.health.tls_migration import commands, progress, with_commands
from raftmq.health.types import MissingRule

UNTIL = datetime(2030, 1, 1, tzinfo=UTC)
KINDS = {
    "plain": NodeView(0, ""),
    "both": NodeView(0, "", certificate_expires=UNTIL, accepts_both=True),
    "called": NodeView(0, "", certificate_expires=UNTIL, accepts_both=True, plain_text_clients=("10.0.0.7",)),
    "nameless": NodeView(0, "", certificate_expires=UNTIL, accepts_both=True, nameless_clients=("10.0.0.7", "::8")),
    "lacking": NodeView(
        0, "", certificate_expires=UNTIL, accepts_both=True,
        missing_rules=(
            MissingRule("billing", "group", "billing", ("read",)), MissingRule("billing", "topic", "orders", ("read",)),
        ),
    ),
    "tls": NodeView(0, "", certificate_expires=UNTIL),
    "closed": NodeView(0, "", certificate_expires=UNTIL, enforces_permissions=True),
}  # fmt: skip


@pytest.mark.parametrize(
    ("nodes", "expected_text"),
    [
        ("plain plain plain", "None"),
        ("tls tls tls", "None"),
        ("closed closed closed", "None"),
        (
            "both plain plain",
            "step 1 of 2: .* by node 1. Next: restart nodes 2, 3, .* To revert: restart node 1 without 'tls'",
        ),
        ("both called both", "step 1 of 2 is done: .*Next: certificates for .* from 10.0.0.7$"),
        ("called nameless both", "from 10.0.0.7; a certificate or a login for the unauthenticated clients, from ::8$"),
        ("lacking both lacking", "deny:\n  raftmq acl allow billing read --group billing --topic orders$"),
        ("both both both", "step 1 of 2 is done: .* restart .* without 'allow_plain_text' and with 'permissions'"),
        (
            "closed closed both",
            "required by nodes 1, 2. Next: restart node 3 without .* and with 'permissions'. To revert",
        ),
        ("tls tls both", "required by nodes 1, 2. Next: restart node 3 without 'allow_plain_text'. To revert"),
        ("closed tls tls", "permissions are enforced only by node 1. Next: restart nodes 2, 3, .* with 'permissions'"),
        ("tls plain both", "node 2 without TLS and node 1 with TLS only cannot communicate"),
    ],
)
def test_tls_migration_status_names_the_current_and_next_step(nodes: str, expected_text: str) -> None:
    found = progress({number: KINDS[kind] for number, kind in enumerate(nodes.split(), start=1)})
    assert re.search(expected_text, str(found))


def test_missing_acl_rules_are_shown_as_acl_allow_commands() -> None:
    made = commands(
        [
            MissingRule("Jo Doe", "topic", "orders", ("read", "write")),
            MissingRule("ops", "cluster", "*", ("alter",)),
            *(MissingRule(f"user-{number}", "topic", "orders", ("read",)) for number in range(20)),
        ]
    )
    assert made[:2] == (
        "raftmq acl allow 'Jo Doe' read,write --topic orders",
        "raftmq acl allow ops alter --cluster",
    )
    assert with_commands("Next", made).splitlines()[-1].startswith("  and 12 more")
