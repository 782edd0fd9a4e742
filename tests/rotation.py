"""Divides the mutants and the slow tests into shares, of which ``make rotation`` runs one for each commit."""

from __future__ import annotations

from hashlib import blake2b

SHARES = 10


def is_in_share(name: str, turn: int) -> bool:
    """Return whether a mutant or test runs in a turn, such as a commit's number. Any `SHARES` turns in a row run all.

    The share depends only on the name, so adding a test does not make another one miss its turn.
    """
    return int.from_bytes(blake2b(name.encode(), digest_size=4).digest()) % SHARES == turn % SHARES
