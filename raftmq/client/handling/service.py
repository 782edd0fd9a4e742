"""Implements ``Client.serve``, which runs jobs together and stops them within a grace period.

    stop ── no new messages; running handlers finish ──> the rest are cancelled ── closing goes on ──> return
      0                                                       4/5 of the grace period              all of it

Each job closes as soon as its own handlers have ended. That acknowledges or commits what they have finished, and hands
its other messages or partitions to the remaining processes.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from typing import Any

from raftmq.client.handling.functions import Hook, check_hook
from raftmq.client.handling.jobs import Job
from raftmq.client.handling.stopping import RunUntil, stop_event
from raftmq.client.net.protobuf_conversion import in_range
from raftmq.errors import DeadlineExceeded, InvalidArgument

_log = logging.getLogger("raftmq.service")

HANDLER_SHARE = 0.8
CANCELLATIONS, CANCELLATION_S = 3, 0.1
"""A task is cancelled repeatedly, because its cleanup may wait for a thread or for the cluster."""


async def serve(jobs: Sequence[Job], grace_ms: int, around: Hook | None, stop: asyncio.Event, until: RunUntil) -> None:
    if not jobs or not all(isinstance(job, Job) for job in jobs):
        raise InvalidArgument("must be one or more results of handled_by() or every()", field="jobs")
    in_range(1, 2**31 - 1, grace_ms=grace_ms)
    check_hook(around)
    async with stop_event(stop, until, jobs) as ending:
        running = {job: asyncio.create_task(_run(job, ending, around), name=f"raftmq-{job!r}") for job in jobs}
        try:
            await ending.wait()
        finally:
            ending.set()
            await _stop_all(running, grace_ms / 1000)


async def _run(job: Job, ending: asyncio.Event, around: Hook | None) -> BaseException | None:
    """Run a job, and end the service with it. Return its error, since SystemExit in a task would end the event loop."""
    try:
        await job._run(ending, around)
    except (Exception, SystemExit, KeyboardInterrupt) as error:  # noqa: BLE001
        return error
    finally:
        ending.set()
    return None


async def _stop_all(running: dict[Job, asyncio.Task[BaseException | None]], grace_s: float) -> None:
    """Stop all jobs. Raises the error that has ended one, or else the first error of closing."""
    stopping = [asyncio.create_task(_stop(job, task, grace_s * HANDLER_SHARE)) for job, task in running.items()]
    try:
        _, late = await asyncio.wait(stopping, timeout=grace_s)
    finally:
        await _cancel([*stopping, *running.values()])
    errors = [task.result() for task in running.values() if task.done() and not task.cancelled()]
    errors += [task.exception() for task in stopping if task.done() and not task.cancelled()]
    if late:
        errors.append(DeadlineExceeded("the service did not close within its grace period, so work may be repeated"))
    if failures := [error for error in errors if error is not None]:
        first, *others = failures
        for other in others:
            first.add_note(f"Stopping failed too: {other!r}")
        raise first


async def _stop(job: Job, task: asyncio.Task[Any], handlers_s: float) -> None:
    if job._has_begun:
        await asyncio.wait({task}, timeout=handlers_s)
        if not task.done():
            _log.warning("%r has not finished in time, so its current work is cancelled and will be repeated", job)
    await _cancel([task])
    await job._close()


async def _cancel(tasks: Sequence[asyncio.Task[Any]]) -> None:
    for _ in range(CANCELLATIONS):
        if cancelled := [task for task in tasks if task.cancel()]:
            await asyncio.wait(cancelled, timeout=CANCELLATION_S)
