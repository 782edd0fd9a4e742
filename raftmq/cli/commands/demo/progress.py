"""Prints the demo's events and progress bars to stderr."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from rich.console import Console
from rich.markup import escape
from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn, TimeElapsedColumn, TimeRemainingColumn

Advance = Callable[[int], None]
"""Reports the total amount of work that is done so far."""


class View:
    """Shows the demo's progress on a console."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._began = time.monotonic()

    def print_event(self, text: str, style: str = "") -> None:
        """Print one line about an event, with the time since the start."""
        self._console.print(
            f"[dim]{time.monotonic() - self._began:6.1f} s[/]  {escape(text)}", style=style or None, soft_wrap=True
        )

    @contextmanager
    def show_phase(self, title: str, total: int | None = None, unit: str = "") -> Iterator[Advance]:
        """Show a progress bar during the block, on a terminal only. If `total` is None, the bar is indeterminate."""
        with Progress(
            TextColumn("          {task.description}"),
            BarColumn(),
            TaskProgressColumn(),
            TextColumn("{task.completed:,.0f} {task.fields[unit]}"),
            TimeElapsedColumn(),
            TimeRemainingColumn(compact=True),
            console=self._console,
            transient=True,
            disable=not self._console.is_terminal,
        ) as progress:
            task = progress.add_task(title, total=total, unit=unit)
            yield lambda done: progress.update(task, completed=done)
