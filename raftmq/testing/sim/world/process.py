"""Provides virtual time, machine clocks and simulated processes.

Agenda       all future events, ordered by time and then by scheduling; time jumps from one event to the next
SimClock     one machine's monotonic and wall clock: its rate may differ, its wall clock may jump
Process      an event loop that gets CPU time in turns, and can be paused or killed
Trace        a rolling hash over every event, and the text of the latest ones; equal for two runs of one seed, in one
             process or two, under any hash seed of Python
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from hashlib import blake2b
from heapq import heappop, heappush
from random import Random
from typing import Any

from raftmq.common.ids import Tick
from raftmq.testing.sim.world.event_loop import SimLoop, simulated_loops

WALL_START_MS = 1_700_000_000_000
TURN_MICROS = (20, 250)
"""The delay from an input to the turn that handles it. Inputs that arrive meanwhile are handled in the same turn."""


def random_between(rng: Random, bounds: tuple[int, int]) -> int:
    """Draw an integer within the inclusive bounds. This runs for every message, and is much faster than ``randint``."""
    first, last = bounds
    return first + int(rng.random() * (last - first + 1))


class EventQueue:
    """The event queue of the simulation. Times are microseconds of virtual time."""

    def __init__(self) -> None:
        self.now = 0
        self._heap: list[tuple[int, int, Callable[..., None], tuple[Any, ...]]] = []
        self._count = 0

    def after(self, delay: int, call: Callable[..., None], *args: Any) -> None:
        self._count += 1
        heappush(self._heap, (self.now + delay, self._count, call, args))

    def run(self, end: int, until: Callable[[], bool]) -> bool:
        """Run the events that are due by `end`, or stop when `until` returns true. Returns whether it did."""
        heap = self._heap
        with simulated_loops():
            while not until():
                if not heap or heap[0][0] > end:
                    self.now = end
                    return until()
                self.now, _, call, args = heappop(heap)
                call(*args)
        return True


class SimClock:
    """The monotonic and wall clocks of one machine. They keep running while its process is paused or dead."""

    def __init__(self, agenda: EventQueue, offset_micros: int) -> None:
        self._agenda = agenda
        self._began = agenda.now
        self._base_micros = offset_micros
        self._rate_per_mille = 1000
        self._wall_offset_ms = WALL_START_MS - offset_micros // 1000

    def micros(self) -> int:
        """Return the monotonic time in microseconds."""
        return self._base_micros + (self._agenda.now - self._began) * self._rate_per_mille // 1000

    def until(self, micros: int) -> int:
        """Return the microseconds of virtual time until this clock shows `micros`."""
        return max(0, -((self.micros() - micros) * 1000 // self._rate_per_mille))

    def set_rate(self, per_mille: int) -> None:
        """Set the speed of this clock, in thousandths of the normal speed."""
        self._base_micros, self._began = self.micros(), self._agenda.now
        self._rate_per_mille = per_mille

    def jump(self, micros: int) -> None:
        """Advance this machine's time without advancing that of the others."""
        self._base_micros += micros

    def jump_wall(self, delta_ms: int) -> None:
        """Change the wall clock, as an operator or a time server would."""
        self._wall_offset_ms += delta_ms

    def tick(self) -> Tick:
        return Tick(self.micros() // 1000)

    def wall_ms(self) -> int:
        return self._wall_offset_ms + self.micros() // 1000


class Process:
    """A simulated process with its own event loop.

    A *turn* is one run of that loop until no callback is ready. ``after_turn`` is called after each one.
    """

    number = 0
    """The number that identifies the process on the network."""

    def __init__(self, agenda: EventQueue, name: str, clock: SimClock, rng: Random) -> None:
        self.agenda = agenda
        self.name = name
        self.clock = clock
        self.rng = rng
        self.is_alive = True
        self.is_paused = False
        self.loop = SimLoop(name, clock.micros, self._schedule_turn)  # type: ignore[abstract]  # it has no sockets
        self.turn_micros = TURN_MICROS
        """The range of the wait for a CPU. On a busy machine, timers are late too."""
        self._is_turn_scheduled = False
        self._timer_virtual_time: int | None = None
        self._timer_local_deadline: int | None = None
        """The deadline of the timer that ``_timer_virtual_time`` refers to, by the process's own clock."""
        self._calls_deferred_by_pause: list[tuple[Callable[..., Any], tuple[Any, ...]]] = []

    # -- life --------------------------------------------------------------------------------------------------------

    def kill(self) -> None:
        """Kill the process as SIGKILL would."""
        self.is_alive = False

    def pause(self) -> None:
        """Pause the process as SIGSTOP would. Inputs wait, and timers become late."""
        self.is_paused = True

    def resume(self) -> None:
        """Resume the process as SIGCONT would. This has no effect unless it is paused."""
        if not self.is_paused or not self.is_alive:
            return
        self.is_paused = False
        self._timer_local_deadline = None
        waiting = self._calls_deferred_by_pause
        self._calls_deferred_by_pause = []
        for call, args in waiting:
            call(*args)
        self._schedule_turn()

    def post(self, call: Callable[..., Any], *args: Any) -> None:
        """Queue an input from the network or from one of the process's threads."""
        if self.is_alive:
            self.loop.call_soon(call, *args)

    def start_task[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a coroutine on this process's event loop, from outside that loop."""
        return self.loop.create_task(work)  # this schedules the task's first step, which requests a turn

    def run_as_thread(self, call: Callable[..., Any], *args: Any) -> None:
        """Run `call` as another thread of the process would: now, or on resuming if the process is paused."""
        if not self.is_alive:
            return
        if self.is_paused:
            self._calls_deferred_by_pause.append((call, args))
        else:
            call(*args)

    def after_turn(self) -> None:
        """Called after each event loop iteration. The default does nothing."""

    # -- the processor -----------------------------------------------------------------------------------------------

    def _schedule_turn(self) -> None:
        if not self._is_turn_scheduled and self.is_alive and not self.is_paused:
            self._is_turn_scheduled = True
            self.agenda.after(random_between(self.rng, self.turn_micros), self._run_turn)

    def _run_turn(self) -> None:
        self._is_turn_scheduled = False
        self._run()

    def _on_timer(self, at: int) -> None:
        if self._timer_virtual_time == at:
            self._timer_virtual_time = self._timer_local_deadline = None
            if self.turn_micros is TURN_MICROS:
                self._run()
            else:
                self._schedule_turn()

    def _run(self) -> None:
        if not self.is_alive or self.is_paused:
            return
        self.loop.run()
        self.after_turn()
        if self.loop.next_timer_deadline() != self._timer_local_deadline:
            self.reschedule_timer()

    def reschedule_timer(self) -> None:
        """Schedule an event loop iteration for the next timer. This is needed after the clock's rate changes."""
        due = self._timer_local_deadline = self.loop.next_timer_deadline()
        if due is None or not self.is_alive:
            return
        # A turn takes time, so a timer below the clock's resolution must not fire in zero time.
        delay = self.clock.until(due) or 1
        at = self.agenda.now + delay
        if self._timer_virtual_time is None or at < self._timer_virtual_time:
            self._timer_virtual_time = at
            self.agenda.after(delay, self._on_timer, at)


KEPT = 400
"""The number of latest events that are kept as text. The cause of a failure is usually among them."""


class Trace:
    """A rolling hash of all events, and the text of the latest ones. With ``everything``, it keeps the text of all."""

    def __init__(self, everything: bool = False) -> None:
        self._hash = blake2b(digest_size=8)
        self._lines: deque[tuple[int, str, str]] = deque(maxlen=None if everything else KEPT)

    def record_event(self, micros: int, who: str, what: str) -> None:
        """Record that `who` did `what` at this virtual time, in microseconds."""
        self._hash.update(f"{micros} {who} {what}\n".encode())
        self._lines.append((micros, who, what))

    def add_to_hash(self, contents: bytes) -> None:
        """Add data to the trace's hash without recording an event."""
        self._hash.update(contents)

    @property
    def digest(self) -> str:
        """Return the hash of all events recorded so far, as 16 hexadecimal digits."""
        return self._hash.hexdigest()

    def lines(self) -> list[str]:
        """Format the latest events for display."""
        return [f"{micros / 1000:12.3f} ms  {who:<10} {what}" for micros, who, what in self._lines]
