"""A load for the processes of ``raftmq bench``, which import this module: it needs little."""

from __future__ import annotations

from dataclasses import dataclass

from raftmq.cli.commands.bench.workers import Signals


@dataclass(frozen=True)
class Repeat:
    """Returns `word` so many times when it is told to end, or fails."""

    word: str
    fails: bool = False
    times: int = 1

    async def run(self, signals: Signals) -> tuple[str, object]:
        await signals.started()
        if self.fails:
            raise ValueError("as asked")
        await signals.ending.wait()
        return self.word * self.times, signals.payload
