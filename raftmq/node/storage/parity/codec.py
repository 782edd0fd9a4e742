"""Computes the parity of a *stripe*, up to 2 MiB of a file, and rebuilds its damaged pages. This module is pure.

A stripe's pages are laid out in rows, and each column has a parity page, the XOR of its pages::

    page  0   page  1   ...   page 15
    page 16   page 17   ...   page 31
    ...
    -------   -------         -------
    parity    parity    ...   parity

A checksum of each page tells which ones are damaged, and one of those in each column can be rebuilt. So any run of up
to 60 KiB can be, and all of a file that has only one row. A rebuilt page is used only if it matches its checksum.

Single flipped bits are also repaired in several pages of a column, or in its parity page. The XOR of the whole column
shows their positions, and each damaged page is tried with every combination of those.

A stripe's record is its format (u8, 1), the stripe's length, the CRC-32C of each page (u32 each), the parity pages, and
a CRC-32C of all that. Numbers are big-endian.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from itertools import chain, combinations
from typing import NamedTuple

from raftmq.core.records.log_entry import crc32c

PAGE_BYTES = 4096
COLUMNS = 16
ROW_BYTES = COLUMNS * PAGE_BYTES
STRIPE_BYTES = 32 * ROW_BYTES
FLIPS_MAX = 8
"""The most flipped bits in a column that are searched for. A wrong page then passes with a chance of 2 ** -24."""

_FORMAT = 1
_HEAD = struct.Struct(">BI")
_CRC = struct.Struct(">I")


class Parity(NamedTuple):
    """What is known about the first `length` bytes of a stripe."""

    length: int
    checksums: tuple[int, ...]
    row: bytes
    is_intact: bool
    """Whether the record matches its own checksum. If not, it can still rebuild pages, but cannot prove damage."""


class Repair(NamedTuple):
    rebuilt: dict[int, bytes]
    """The correct content of damaged pages, by their position in the stripe."""
    lost_pages: int
    """The number of damaged pages that cannot be rebuilt."""


def record_bytes(length: int) -> int:
    """Return the size of the record for a stripe of `length` bytes."""
    return _HEAD.size + _CRC.size * len(range(0, length, PAGE_BYTES)) + min(length, ROW_BYTES) + _CRC.size


def encode(stripe: bytes) -> bytes:
    assert 0 < len(stripe) <= STRIPE_BYTES
    checksums = b"".join(_CRC.pack(crc32c(page)) for page in _pieces(stripe, PAGE_BYTES))
    body = _HEAD.pack(_FORMAT, len(stripe)) + checksums + _xor_of_rows(stripe)
    return body + _CRC.pack(crc32c(body))


def decode(data: bytes) -> Parity | None:
    """Return the record with which `data` begins, or None if it is incomplete or its header is damaged."""
    if len(data) < _HEAD.size:
        return None
    version, length = _HEAD.unpack_from(data)
    if version != _FORMAT or not 0 < length <= STRIPE_BYTES or len(data) < (size := record_bytes(length)):
        return None
    body = data[: size - _CRC.size]
    is_intact = _CRC.unpack_from(data, len(body)) == (crc32c(body),)
    checksums = struct.unpack_from(f">{len(range(0, length, PAGE_BYTES))}I", body, _HEAD.size)
    return Parity(length, checksums, body[-min(length, ROW_BYTES) :], is_intact)


def repair(stripe: bytes, parity: Parity) -> Repair:
    """Compare a stripe with its parity. Bytes that were appended since are ignored, and missing ones are damage."""
    covered = stripe[: parity.length]
    pages = [covered[at : at + PAGE_BYTES] for at in range(0, parity.length, PAGE_BYTES)]
    damaged = [number for number, page in enumerate(pages) if crc32c(page) != parity.checksums[number]]
    if not damaged:
        return Repair({}, 0)
    padded = covered.ljust(parity.length, b"\0")
    differences = _xor_of_rows(parity.row.ljust(ROW_BYTES, b"\0") + padded)
    rebuilt = {}
    for number in damaged:
        at = number * PAGE_BYTES
        page = padded[at : at + PAGE_BYTES]
        for candidate in _candidates(page, differences[at % ROW_BYTES :][: len(page)]):
            if crc32c(candidate) == parity.checksums[number]:
                rebuilt[at] = candidate
                break
    return Repair(rebuilt, len(damaged) - len(rebuilt))


def _candidates(page: bytes, difference: bytes) -> Iterator[bytes]:
    """Yield `page` with all bits of `difference` inverted, and then, if those are few, with each subset of them."""
    content, wrong = int.from_bytes(page, "little"), int.from_bytes(difference, "little")
    yield (content ^ wrong).to_bytes(len(page), "little")
    if wrong.bit_count() <= FLIPS_MAX:
        bits = []
        while wrong:
            bits.append(wrong & -wrong)
            wrong ^= bits[-1]
        for subset in chain.from_iterable(combinations(bits, count) for count in range(len(bits))):
            yield (content ^ sum(subset)).to_bytes(len(page), "little")


def _pieces(data: bytes, size: int) -> Iterator[bytes]:
    return (data[at : at + size] for at in range(0, len(data), size))


def _xor_of_rows(data: bytes) -> bytes:
    total = 0
    for row in _pieces(data, ROW_BYTES):
        total ^= int.from_bytes(row, "little")
    return total.to_bytes(min(len(data), ROW_BYTES), "little")
