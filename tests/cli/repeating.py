"""A load for the worker processes of ``raftmq bench``. They import this module, so it has few imports."""

from __future__ import annotations

from dataclasses import dataclass

from raftmq.cli.commands.bench.load_processes import ControlChannel


@dataclass(frozen=True)
class Repeat:
    """Repeats `word` and returns the result when it is asked to stop, or fails."""

    word: str
    fails: bool = False
    times: int = 1

    async def run(self, signals: ControlChannel) -> tuple[str, object]:
        await signals.wait_for_start()
        if self.fails:
            raise ValueError("as asked")
        await signals.ending.wait()
        return self.word * self.times, signals.payload
