"""Shows a run in the terminal while it is in progress: its time, active faults, operation counts and leaders."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from raftmq.testing.chaos.cluster_monitor import Observer
from raftmq.testing.history.jsonl_recorder import Recorder

EVENTS_SHOWN = 8


@dataclass
class ProgressView:
    """Shows the progress of a run. Without a terminal, it only prints one line per event."""

    console: Console
    title: str
    recorder: Recorder | None = None
    observer: Observer | None = None
    active: dict[int, str] = field(default_factory=dict)
    events: list[str] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)
    """The operations of all load processes, as ``Recorder.counts`` has them."""
    phase: str = ""
    ends_s: float = 0.0
    has_begun: bool = False
    """Whether the run's clock has been set to zero. Notes about the setup before that show no time."""

    def show_event(self, text: str) -> None:
        at = f"{self.recorder.now_us / 1e6:6.1f} s  " if self.recorder and self.has_begun else ""
        self.events.append(at + text)
        if not self.console.is_terminal:
            self.console.print(at + text, markup=False, highlight=False, soft_wrap=True)

    @contextmanager
    def show_live(self) -> Iterator[None]:
        if not self.console.is_terminal:
            yield
            return
        with Live(get_renderable=self.render, console=self.console, refresh_per_second=4, transient=True):
            yield

    def render(self) -> RenderableType:
        grid = Table.grid(padding=(0, 2))
        grid.add_column(style="dim")
        grid.add_column()
        now = self.recorder.now_us / 1e6 if self.recorder else 0.0
        of = f" of {self.ends_s:.0f} s" if now < self.ends_s else ""  # the phases after the load have no fixed duration
        grid.add_row("time", f"{now:5.1f} s{of}   {self.phase}")
        grid.add_row("faults", Text(", ".join(self.active.values()) or "none now", style="red" if self.active else ""))
        if counts := self.counts:
            grid.add_row(
                "sends",
                f"{counts['send ok']:,} ok   {counts['send fail']:,} failed   {counts['send info']:,} unknown   "
                f"{counts['poll ok']:,} records polled",
            )
        if self.observer is not None:
            leaders = sorted(self.observer.leaders().items())
            grid.add_row(
                "leaders", "   ".join(f"{_partition_label(name)}: {node}" for name, (_, node) in leaders) or "none"
            )
            down = [str(node) for node, answers in self.observer.answering.items() if not answers]
            grid.add_row("silent", Text(", ".join(down) or "none", style="yellow" if down else ""))
        recent = Text("\n".join(self.events[-EVENTS_SHOWN:]), style="dim")
        return Group(Text(self.title, style="bold"), grid, recent)


def _partition_label(partition: str) -> str:
    return "controller" if partition == "/0" else partition
