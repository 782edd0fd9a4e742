"""The parity of one stripe."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftmq.node.storage.parity import codec
from raftmq.node.storage.parity.codec import PAGE_BYTES, ROW_BYTES, STRIPE_BYTES
from raftmq.node.storage.partial_bytes import PartialBytes
from tests.node.storage.parity.damage import flipped

LENGTHS = st.one_of(st.integers(1, 3 * ROW_BYTES), st.sampled_from([PAGE_BYTES, ROW_BYTES, STRIPE_BYTES]))


def repaired(damaged: bytes, original: bytes, record: bytes | None = None) -> tuple[bytes, int]:
    parity = codec.decode(record or codec.encode(original))
    rebuilt, lost_pages = codec.repair(PartialBytes.of(damaged), parity)
    result = bytearray(damaged.ljust(len(original), b"\0"))
    for at, page in rebuilt.items():
        result[at : at + len(page)] = page
    return bytes(result), lost_pages


@given(LENGTHS, st.integers(0), st.integers(1, ROW_BYTES - PAGE_BYTES))
def test_parity_repairs_any_contiguous_corruption_of_up_to_60_kib(length, at, size):
    rng = Random(length)
    at = at % length
    original = rng.randbytes(length)
    damaged = (original[:at] + rng.randbytes(size) + original[at + size :])[:length]
    assert repaired(damaged, original) == (original, 0)


@given(LENGTHS, st.integers(1, ROW_BYTES - PAGE_BYTES))
def test_parity_restores_up_to_60_kib_truncated_from_the_end_of_the_data(length, size):
    original = Random(length).randbytes(length)
    assert repaired(original[:-size], original) == (original, 0)


def test_parity_repair_leaves_bytes_appended_after_the_parity_was_computed_unchanged():
    assert repaired(b"first and more", b"first") == (b"first and more", 0)


def test_parity_repair_fixes_one_corrupt_page_per_parity_group_and_reports_two_as_unrepairable():
    original = Random(1).randbytes(3 * ROW_BYTES)
    beyond_repair = bytearray(original)
    beyond_repair[5] ^= 0xFF
    beyond_repair[ROW_BYTES + 9] ^= 0xFF
    damaged = beyond_repair.copy()
    damaged[PAGE_BYTES] ^= 1
    assert repaired(bytes(damaged), original) == (beyond_repair, 2)


@pytest.mark.parametrize("length", [1, 100, PAGE_BYTES + 1])
def test_parity_record_with_a_flipped_bit_or_a_truncated_end_is_never_intact(length):
    record = codec.encode(Random(1).randbytes(length))
    for at in range(len(record)):
        assert codec.decode(record[:at]) is None
        parity = codec.decode(flipped(record, [8 * at + at % 8]))
        assert parity is None or not parity.is_intact


@given(st.integers(1, 3 * ROW_BYTES), st.integers(1, codec.FLIPS_MAX), st.integers(0))
def test_parity_repairs_a_few_bit_flips_even_if_they_hit_several_data_pages_and_the_parity_itself(length, flips, seed):
    rng = Random(seed)
    original = rng.randbytes(length)
    record = codec.encode(original)
    stripe = original
    parity_page = 8 * (len(record) - 4 - min(length, ROW_BYTES))
    for bit in rng.sample(range(8 * min(length, PAGE_BYTES)), flips):
        if rng.random() < 0.3:
            record = flipped(record, [parity_page + bit])
        else:
            stripe = flipped(stripe, [rng.choice(range(bit, 8 * length, 8 * ROW_BYTES))])
    assert repaired(stripe, original, record) == (original, 0)


@given(st.integers(1, 3 * PAGE_BYTES), st.integers(0))
def test_corrupt_parity_record_never_rebuilds_a_wrong_page(length, seed):
    rng = Random(seed)
    original = rng.randbytes(length)
    record = codec.encode(original)
    parity = codec.decode(flipped(record, [rng.randrange(8 * rng.choice([9, len(record)])) for _ in range(2)]))
    stripe = flipped(original, [rng.randrange(8 * length)])
    for at, page in (codec.repair(PartialBytes.of(stripe), parity).rebuilt if parity else {}).items():
        assert page == original[at : at + len(page)]


@given(st.binary(max_size=40))
def test_arbitrary_bytes_do_not_decode_as_an_intact_parity_record(data):
    parity = codec.decode(b"\1\0\0\0" + data)
    assert parity is None or not parity.is_intact
