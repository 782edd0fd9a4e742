"""The decoders of stored data return a value or raise one of their declared errors, for any input.

Mutations start from valid bytes, so that most pass the first check. Trailing checksums are recomputed in half of the
cases, because the code behind them would otherwise never be reached.
"""

from __future__ import annotations

import struct
import tracemalloc
from contextlib import suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftmq.core.records.log_entry import crc32c
from tests.fuzz.decoders import CORPUS, DECODERS, Decoder, corpus

pytestmark = pytest.mark.extended

EXTREMES = [0, 1, 0x7F, 0x80, 0xFF, 2**31 - 1, 2**31, 2**32 - 1, 2**63 - 1, 2**63, 2**64 - 1]
WITH_CRC = {"entry_header", "offset_row", "identity", "marker"}
MEMORY_MAX = 32 * 1024 * 1024
"""The largest record batch takes half of it."""


def decode_ignoring_declared_errors(decoder: Decoder, data: bytes) -> None:
    """Decode `data`, and let only undeclared errors propagate."""
    with suppress(*decoder.errors):
        decoder.read(data)


@st.composite
def mutated(draw: st.DrawFn, name: str) -> bytes:
    data = bytearray(draw(st.sampled_from(DECODERS[name].valid)))
    for _ in range(draw(st.integers(1, 3))):
        at = draw(st.integers(0, len(data)))
        match draw(st.integers(0, 5)):
            case 0 if at < len(data):
                data[at] ^= 1 << draw(st.integers(0, 7))
            case 1:
                del data[at:]
            case 2:
                data[at:at] = draw(st.binary(max_size=9))
            case 3:
                value = draw(st.sampled_from(EXTREMES))
                size = draw(st.sampled_from([1, 2, 4, 8]))
                data[at : at + size] = (value % (1 << 8 * size)).to_bytes(size, "big")
            case 4:
                data += data[at : at + draw(st.integers(0, 40))]
            case _:
                data[at : at + draw(st.integers(0, 9))] = b""
    if name in WITH_CRC and len(data) >= 4 and draw(st.booleans()):
        data[-4:] = struct.pack(">I", crc32c(bytes(data[:-4])))
    return bytes(data)


@pytest.mark.parametrize("name", DECODERS)
def test_every_fuzzed_decoder_accepts_its_valid_sample_inputs(name: str) -> None:
    for data in DECODERS[name].valid:
        DECODERS[name].read(data)


@pytest.mark.parametrize("name", DECODERS)
@settings(max_examples=60, deadline=None, derandomize=True)
@given(data=st.data())
def test_decoders_raise_only_declared_errors_on_mutated_input(name: str, data: st.DataObject) -> None:
    decode_ignoring_declared_errors(DECODERS[name], data.draw(mutated(name)))


@pytest.mark.parametrize("name", DECODERS)
@settings(max_examples=20, deadline=None, derandomize=True)
@given(noise=st.binary(max_size=200))
def test_decoders_raise_only_declared_errors_on_random_bytes(name: str, noise: bytes) -> None:
    decode_ignoring_declared_errors(DECODERS[name], noise)


def test_stored_state_decoder_raises_no_unexpected_exception_when_a_byte_is_corrupted_to_0x80() -> None:
    for valid in DECODERS["state"].valid:
        for at in range(min(len(valid), 400)):
            decode_ignoring_declared_errors(DECODERS["state"], valid[:at] + b"\x80" + valid[at + 1 :])


@pytest.mark.parametrize("name", sorted(path.stem for path in CORPUS.glob("*.txt")))
def test_decoders_handle_the_fuzz_corpus_with_declared_errors_and_little_memory(name: str) -> None:
    """A decoder must not trust the sizes that its input declares."""
    for data in corpus(name):
        tracemalloc.start()
        try:
            decode_ignoring_declared_errors(DECODERS[name], data)
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert peak < MEMORY_MAX, f"{len(data)} bytes took {peak}"


def test_decoder_fuzz_corpus_has_at_least_30_cases() -> None:
    assert sum(len(corpus(path.stem)) for path in CORPUS.glob("*.txt")) >= 30
