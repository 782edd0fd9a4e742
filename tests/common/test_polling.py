"""Polling for a condition."""

from __future__ import annotations

import pytest

from raftmq.common.polling import poll_until


async def test_polling_ends_when_the_condition_holds() -> None:
    answers = iter([False, False, True, False])
    assert await poll_until(lambda: next(answers))
    assert list(answers) == [False]


async def test_polling_returns_false_after_its_timeout() -> None:
    assert not await poll_until(lambda: False, 0)


async def test_polling_awaits_the_condition_and_ignores_only_the_listed_errors() -> None:
    errors = [KeyError(), KeyError(), OSError()]

    async def fail() -> bool:
        raise errors.pop(0)

    with pytest.raises(OSError, check=lambda _: not errors):
        await poll_until(fail, ignoring=(KeyError,))
