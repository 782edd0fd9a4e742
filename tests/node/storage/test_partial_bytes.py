"""Unreadable bytes never come out as bytes."""

from __future__ import annotations

import errno
import os
import re
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftmq.node.storage.partial_bytes import PartialBytes, read_partially

PAGE_BYTES = 4
CONTENT = Random(1).randbytes(30)
BAD_PAGES = st.sets(st.integers(0, len(CONTENT) // PAGE_BYTES))
POSITIONS = st.integers(0, len(CONTENT) + 5)


def read_with(bad_pages, error=errno.EIO):
    def read(position, size):
        if any(at // PAGE_BYTES in bad_pages for at in range(position, position + size)):
            raise OSError(error, os.strerror(error))
        return CONTENT[position : position + size]

    return read_partially(read, 0, len(CONTENT), PAGE_BYTES)


@given(BAD_PAGES, POSITIONS, POSITIONS)
def test_range_is_returned_only_if_all_its_bytes_were_read(bad_pages, begin, size):
    is_known = all(at < len(CONTENT) and at // PAGE_BYTES not in bad_pages for at in range(begin, begin + size))
    assert read_with(bad_pages).get(begin, begin + size) == (CONTENT[begin : begin + size] if is_known else None)


@given(BAD_PAGES)
def test_content_is_whole_only_once_every_gap_is_filled(bad_pages):
    found = read_with(bad_pages)
    for page in bad_pages:
        assert found.whole is None
        found = found.overwrite({page * PAGE_BYTES: CONTENT[page * PAGE_BYTES :][:PAGE_BYTES]})
    assert found.whole == CONTENT


def test_overwriting_beyond_the_end_leaves_a_gap_and_no_zeros():
    found = PartialBytes.of(b"ab").overwrite({0: b"A", 4: b"ef"})
    assert (found.whole, found.get(0, 2), found.get(2, 4), found.get(4, 6)) == (None, b"Ab", None, b"ef")


def test_search_finds_positions_beyond_a_gap_and_nothing_across_it():
    found = read_with({1})
    assert found.find(re.compile(re.escape(CONTENT[9:12])), 0, len(CONTENT)) == 9
    assert found.find(re.compile(re.escape(CONTENT[9:12])), 0, 11) is None
    assert CONTENT[2:4] + CONTENT[8:10] not in found


def test_exhausted_resource_is_not_an_unreadable_page():
    with pytest.raises(OSError, match=os.strerror(errno.ENOMEM)):
        read_with({1}, errno.ENOMEM)
