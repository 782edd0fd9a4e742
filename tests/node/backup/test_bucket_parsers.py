"""Arbitrary keys, key files and objects are ignored or rejected with the errors of a backup."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from random import Random

import pytest
import zstandard
from hypothesis import given
from hypothesis import strategies as st

from raftmq.node.backup.bucket import layout
from raftmq.node.backup.bucket.encoding import ChainCodec, Key, decode_block, digest_of
from raftmq.node.backup.bucket.expiry import expired_chains
from raftmq.node.backup.file_format import DamagedBackup, NoBackup

pytestmark = pytest.mark.extended

ID = layout.new_point_id(1_800_000_000_123, Random(1))
KEYS = (f"chains/a/{ID}/points/{ID}.25.incomplete", f"chains/a/{ID}/packs/{ID}.00000001")
KEY = Key(bytes(32))


@given(st.sampled_from(KEYS), st.integers(0, 100), st.text("0123456789./TZ-a\n", max_size=3))
def test_fuzzed_backup_object_key_is_ignored_or_round_trips_through_the_parser(valid: str, at: int, text: str) -> None:
    key = valid[:at] + text + valid[at + len(text) :]
    for point in layout.points_in([key]):
        assert point.key == key
        layout.format_end_time(point.ended_ms)
    assert expired_chains([key], 2**60) == set()


@given(st.binary(max_size=60), st.booleans(), st.sampled_from([None, KEY]))
def test_arbitrary_backup_object_decodes_or_raises_damaged_backup(data: bytes, framed: bool, key: Key | None) -> None:
    data = zstandard.compress(data) if framed else data
    body = b"RMQP\0\1" + (key.id if key else bytes(8)) + data
    with suppress(DamagedBackup):
        ChainCodec("chain", key).decode_manifest(body + digest_of(body), "name")
    with suppress(DamagedBackup):
        decode_block(data)


def test_newer_backup_format_is_not_reported_as_damage() -> None:
    body = b"RMQP\0\2" + bytes(8)
    with pytest.raises(NoBackup):
        ChainCodec("chain", None).decode_manifest(body + digest_of(body), "name")


@pytest.mark.parametrize("content", [b"", b"password", b"00" * 31, b"00" * 33, b"\xff" * 32, None])
def test_invalid_backup_key_file_is_rejected(tmp_path: Path, content: bytes | None) -> None:
    if content is not None:
        (tmp_path / "key").write_bytes(content)
    with pytest.raises(NoBackup):
        Key.read(tmp_path / "key")
