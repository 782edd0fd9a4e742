"""The fault ``flip-bit`` damages only what a node promises to repair automatically."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from raftmq.node.storage.parity.files import ParityFiles
from raftmq.testing.chaos.faults.disk import _flip_bit_in_random_file


@pytest.mark.parametrize("name", ["000007.sst", "000007.blob"])
def test_new_database_file_is_spared_only_until_it_has_parity(tmp_path: Path, name: str) -> None:
    content = Random(1).randbytes(10_000)
    (tmp_path / name).write_bytes(content)
    assert _flip_bit_in_random_file(tmp_path, Random(1)) == ""
    assert (tmp_path / name).read_bytes() == content
    ParityFiles(tmp_path).catch_up()
    flips = [_flip_bit_in_random_file(tmp_path, Random(seed)) for seed in range(5)]
    assert any(flip.startswith(f"{name}, byte") for flip in flips)
