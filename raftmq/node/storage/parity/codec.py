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
from functools import lru_cache
from itertools import chain, combinations
from typing import NamedTuple

from raftmq.core.records.log_entry import crc32c
from raftmq.node.storage.partial_bytes import PartialBytes

PAGE_BYTES = 4096
COLUMNS = 16
ROW_BYTES = COLUMNS * PAGE_BYTES
STRIPE_BYTES = 32 * ROW_BYTES
FLIPS_MAX = 8
"""The most flipped bits in a column that are searched for. A wrong page then passes with a chance of 2 ** -24."""

_FORMAT = 1
_COLUMN_STARTS = range(0, ROW_BYTES, PAGE_BYTES)
_HEAD = struct.Struct(">BI")
_CRC = struct.Struct(">I")


class Parity(NamedTuple):
    """What is known about the first `length` bytes of a stripe."""

    length: int
    checksums: tuple[int, ...]
    row: bytes
    is_intact: bool
    """Whether the record matches its own checksum. If not, it can still rebuild pages, but cannot prove damage."""


class StripeRepair(NamedTuple):
    rebuilt: dict[int, bytes]
    """The correct content of damaged pages, by their position in the stripe."""
    lost_pages: int
    """The number of damaged or unreadable pages that cannot be rebuilt."""


def record_bytes(length: int) -> int:
    """Return the size of the record for a stripe of `length` bytes."""
    return _HEAD.size + _CRC.size * len(range(0, length, PAGE_BYTES)) + min(length, ROW_BYTES) + _CRC.size


def encode(stripe: bytes) -> bytes:
    assert 0 < len(stripe) <= STRIPE_BYTES
    checksums = b"".join(_CRC.pack(crc32c(page)) for page in _split_into_chunks(stripe, PAGE_BYTES))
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


def repair(stripe: PartialBytes, parity: Parity) -> StripeRepair:
    """Compare a stripe with its parity. Bytes that were appended since are ignored, and missing or unreadable ones are
    rebuilt like damaged ones."""
    pages = _covered_pages(stripe, parity)
    damaged = [at for at, page in pages.items() if page is None or crc32c(page) != parity.checksums[at // PAGE_BYTES]]
    if not damaged:
        return StripeRepair({}, 0)
    differences = {at: int.from_bytes(parity.row[at : at + PAGE_BYTES], "little") for at in _COLUMN_STARTS}
    for at, page in pages.items():
        if page is not None:
            differences[at % ROW_BYTES] ^= int.from_bytes(page, "little")
    rebuilt = {}
    for at in damaged:
        size = min(PAGE_BYTES, parity.length - at)
        difference = differences[at % ROW_BYTES].to_bytes(PAGE_BYTES, "little")[:size]
        page = pages[at]
        for candidate in [difference] if page is None else _bit_flip_candidates(page, difference):
            if crc32c(candidate) == parity.checksums[at // PAGE_BYTES]:
                rebuilt[at] = candidate
                break
    return StripeRepair(rebuilt, len(damaged) - len(rebuilt))


def would_zero_a_page(stripe: PartialBytes, parity: Parity) -> bool:
    """Return whether `parity` says that a page holds only zeros, although it holds more than a few flipped bits.

    Releases with cluster version 16 computed parity from zeros in the place of unreadable pages. Such a record must
    repair nothing. A true page of zeros is rare, and RocksDB's own checksums still find damage in it.
    """
    for at, page in _covered_pages(stripe, parity).items():
        if page is None or parity.checksums[at // PAGE_BYTES] != _checksum_of_zeros(len(page)):
            continue
        if int.from_bytes(page).bit_count() > FLIPS_MAX:
            return True
    return False


@lru_cache(maxsize=2)
def _checksum_of_zeros(size: int) -> int:
    return crc32c(bytes(size))


def _covered_pages(stripe: PartialBytes, parity: Parity) -> dict[int, bytes | None]:
    return {at: stripe.get(at, min(at + PAGE_BYTES, parity.length)) for at in range(0, parity.length, PAGE_BYTES)}


def _bit_flip_candidates(page: bytes, difference: bytes) -> Iterator[bytes]:
    """Yield `page` with all bits of `difference` inverted, and then, if those are few, with each subset of them."""
    content = int.from_bytes(page, "little")
    wrong = int.from_bytes(difference, "little")
    yield (content ^ wrong).to_bytes(len(page), "little")
    if wrong.bit_count() <= FLIPS_MAX:
        bits = []
        while wrong:
            bits.append(wrong & -wrong)
            wrong ^= bits[-1]
        for subset in chain.from_iterable(combinations(bits, count) for count in range(len(bits))):
            yield (content ^ sum(subset)).to_bytes(len(page), "little")


def _split_into_chunks(data: bytes, size: int) -> Iterator[bytes]:
    return (data[at : at + size] for at in range(0, len(data), size))


def _xor_of_rows(data: bytes) -> bytes:
    total = 0
    for row in _split_into_chunks(data, ROW_BYTES):
        total ^= int.from_bytes(row, "little")
    return total.to_bytes(min(len(data), ROW_BYTES), "little")
