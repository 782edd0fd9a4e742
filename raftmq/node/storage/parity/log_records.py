"""Finds single flipped bits in a write-ahead log or manifest of RocksDB, from the checksums of its own records.

This covers the newest parts of those files, which have no parity yet or got it after the damage. The module is pure.

Such a file consists of blocks of 32 KiB. No record crosses the end of a block, and each has a header: a masked CRC-32C
of its type and content (u32), its length (u16) and its type (u8). Numbers are little-endian.

No two bits of a record have the same effect on its CRC, so the position of one flipped bit is certain. Other damage
looks like one with a chance of at most 1 in 16,000, for a record that fills a block. This is therefore a last resort
for a database that cannot be opened otherwise.
"""

from __future__ import annotations

import struct

from raftmq.core.records.log_entry import crc32c

BLOCK_BYTES = 32 * 1024

_HEADER = struct.Struct("<IHB")
_MASK_DELTA = 0xA282EAD8
_POLYNOMIAL = 0x82F63B78


def correct_block(block: bytes) -> bytes:
    """Return `block` with its records corrected, up to the first one that has worse damage or is incomplete."""
    result = bytearray(block)
    at = 0
    while at + _HEADER.size <= len(result) and (not _syndrome(result, at) or _correct_record(result, at)):
        at += _HEADER.size + _HEADER.unpack_from(result, at)[1]
    return bytes(result)


def _syndrome(block: bytearray, at: int) -> int:
    """Return the XOR of a record's stored and actual CRC, or -1 if the record would end after the block."""
    masked, length, _ = _HEADER.unpack_from(block, at)
    if (end := at + _HEADER.size + length) > len(block):
        return -1
    rotated = (masked - _MASK_DELTA) & 0xFFFFFFFF
    stored: int = (rotated >> 17 | rotated << 15) & 0xFFFFFFFF
    return stored ^ crc32c(bytes(block[at + _HEADER.size - 1 : end]))


def _correct_record(block: bytearray, at: int) -> bool:
    """Invert the one bit that makes the record at `at` match its CRC, and return whether there is such a bit."""
    content = 8 * (at + _HEADER.size)
    candidates = list(range(8 * at, content))
    syndrome = _syndrome(block, at)
    effect = 1
    for bit in reversed(range(content, content + 8 * _HEADER.unpack_from(block, at)[1])):
        effect = effect >> 1 ^ (_POLYNOMIAL if effect & 1 else 0)
        if effect == syndrome:
            candidates.append(bit)
    for bit in candidates:
        block[bit // 8] ^= 1 << bit % 8
        if not _syndrome(block, at):
            return True
        block[bit // 8] ^= 1 << bit % 8
    return False
