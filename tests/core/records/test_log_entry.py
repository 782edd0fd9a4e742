"""The fixed layout of a log entry on disk and on the wire, and the detection of corrupt entries."""

from __future__ import annotations

import struct
from hashlib import blake2b

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftmq.common.ids import LogIndex, Offset, Term
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.log_entry import (
    CHAIN_START,
    CorruptEntry,
    LogEntry,
    build_entry,
    crc32c,
    decode,
    is_chain_hash_valid,
)

pytestmark = pytest.mark.extended


def sealed(previous_chain: bytes = CHAIN_START, inline: bytes = b"header", payload: bytes = b"records") -> LogEntry:
    return build_entry(
        previous_chain=previous_chain,
        index=LogIndex(3),
        term=Term(2),
        kind=EntryKind.DATA,
        version=1,
        base_offset=Offset(40),
        count=5,
        log_tick=600,
        wall_ms=1_700_000_000_000,
        inline=inline,
        payload=payload,
    )


def test_checksum_is_crc32c() -> None:
    assert crc32c(b"123456789") == 0xE3069283


def test_log_entry_layout_is_unchanged() -> None:
    entry = sealed()
    fixed = struct.pack(
        ">BBHQQQIQQIII", 1, 2, 1, 3, 2, 40, 5, 600, 1_700_000_000_000, 6, 7, crc32c(b"records")
    )  # fmt: skip
    chain = blake2b(bytes(8) + fixed + b"header", digest_size=8).digest()
    body = fixed + chain + b"header"
    assert entry.row == body + struct.pack(">I", crc32c(body))
    assert entry.row.hex() == (
        "01020001000000000000000300000000000000020000000000000028000000050000000000000258"
        "0000018bcfe568000000000600000007248514b051819230d3b8e80f68656164657254aa9ad0"
    )
    assert (entry.chain, entry.next_offset, entry.size) == (chain, 45, len(entry.row) + 7)


entries = st.builds(
    build_entry,
    previous_chain=st.binary(min_size=8, max_size=8),
    index=st.integers(1, 2**64 - 1).map(LogIndex),
    term=st.integers(1, 2**64 - 1).map(Term),
    kind=st.sampled_from(EntryKind),
    version=st.integers(0, 2**16 - 1),
    base_offset=st.integers(0, 2**64 - 1).map(Offset),
    count=st.integers(0, 2**32 - 1),
    log_tick=st.integers(0, 2**64 - 1),
    wall_ms=st.integers(0, 2**64 - 1),
    inline=st.binary(max_size=50),
    payload=st.binary(max_size=50),
)


@given(entries)
def test_log_entry_round_trips(entry: LogEntry) -> None:
    assert decode(entry.row, entry.payload) == entry


def test_log_entry_header_decodes_without_its_payload() -> None:
    entry = sealed()
    bare = decode(entry.row, None)
    assert (bare.payload, bare.payload_crc, bare.row) == (b"", crc32c(b"records"), entry.row)


@pytest.mark.quick
@given(entries, st.data())
def test_bit_flipped_or_truncated_log_entry_is_corrupt(entry: LogEntry, data: st.DataObject) -> None:
    row = bytearray(entry.row)
    bit = data.draw(st.integers(0, 8 * len(row) - 1))
    row[bit // 8] ^= 1 << bit % 8
    with pytest.raises(CorruptEntry):
        decode(bytes(row), entry.payload)
    with pytest.raises(CorruptEntry):
        decode(entry.row[: data.draw(st.integers(0, len(row) - 1))], entry.payload)


@pytest.mark.parametrize("payload", [b"", b"record", b"Records", b"records "])
def test_log_entry_with_a_wrong_payload_is_corrupt(payload: bytes) -> None:
    with pytest.raises(CorruptEntry, match="payload"):
        decode(sealed().row, payload)


def resealed(position: int, value: int) -> bytes:
    """A row with one byte changed and a right checksum: what a later version might write."""
    body = bytearray(sealed().row[:-4])
    body[position] = value
    return bytes(body) + struct.pack(">I", crc32c(bytes(body)))


@pytest.mark.parametrize(
    ("position", "value", "reason"),
    [
        (0, 2, "the log entry has format 2,"),
        (1, 9, "has the unknown kind 9"),
        (51, 7, "declares an inline length of 7,"),
        (51, 5, "declares an inline length of 5,"),
    ],
)
def test_log_entry_of_an_unknown_format_is_rejected_with_the_reason(position: int, value: int, reason) -> None:
    with pytest.raises(CorruptEntry, match=reason):
        decode(resealed(position, value), None)


def test_log_entry_hash_chain_detects_a_change_in_the_preceding_entry() -> None:
    first = sealed()
    assert is_chain_hash_valid(CHAIN_START, first)
    second = sealed(first.chain)
    assert is_chain_hash_valid(first.chain, second)
    assert not is_chain_hash_valid(CHAIN_START, second)
    for other in (sealed(inline=b"Header"), sealed(payload=b"Records")):
        assert other.chain != first.chain
        assert not is_chain_hash_valid(other.chain, second)
