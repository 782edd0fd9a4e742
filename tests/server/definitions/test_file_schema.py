"""Mistakes in a definitions file are found without a cluster."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftmq.config import ConfigError
from raftmq.server.definitions.resource_loader import load_resources


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[]]", "line 1"),
        ("- a", "must be a mapping"),
        ("topcis: {}", "did you mean 'topics'?"),
        ("topics: {a: {partitons: 1}}", "topics.a.partitons: unknown key; did you mean 'partitions'?"),
        ("topics: {a: {settings: {retension: 1d}}}", "did you mean retention_ms?"),
        ("topics: {a: {settings: {max_batch_bytes: 1GiB}}}", "max_batch_bytes is 1GiB"),
        ("topics: {a: {queue_groups: {g: {lease: soon}}}}", "topics.a.queue_groups.g: lease_ms must be a number"),
        ("topics: {a b: }", "topics.a b: "),
        ("topics: {a: {queue_groups: {g: {dead_letter_topic: a}}}}", "cycle: a -> a"),
        ("topics: {a: }\nqueues: {a: }", "queues.a: a topic in this file has the same name"),
        ("queues: {a: {arguments: {x-message-ttl: soon}}}", "x-message-ttl"),
        ("exchanges: {e: {type: fanout, bindings: [{}]}}", "exactly one of 'topic'"),
        ("users: {ann: {}}", "exactly one of 'password_file'"),
        ("users: {ann: {password_env: NO_SUCH_VARIABLE}}", "NO_SUCH_VARIABLE is not set"),
        ("users: {ann: {password_file: missing}}", "missing cannot be read"),
        ("acls: [{user: ann, role: producer}]", "acls[0]: the role producer needs names"),
        ("acls: [{user: ann, allow: [read]}]", "with the resources"),
    ],
)
def test_invalid_definitions_file_is_rejected_with_a_specific_message(text: str, message: str, tmp_path: Path) -> None:
    (file := tmp_path / "definitions.yml").write_text(text)
    with pytest.raises(ConfigError) as raised:
        load_resources(file)
    assert message in str(raised.value)
