"""Calls the tasks of tasks.py, with workers of its own: python check.py STORY [ARGUMENT]

A story is a function below. What it returns is printed, as JSON.
"""

import json
import os
import signal
import subprocess
import sys
import threading
import time
from contextlib import contextmanager, suppress

from celery import chord, group
from celery.exceptions import TaskRevokedError
from tasks import TRACES, add, app, note, now, stuck_at_first, third_time, total

TIMEOUT_S = 200
COUNT = 300
ALONE = ("--pool", "solo", "--without-mingle", "--without-gossip")


@contextmanager
def worker(name, *options):
    """Ends by SIGKILL, with all its processes."""
    command = [
        sys.executable,
        "-m",
        "celery",
        "-A",
        "tasks",
        "worker",
        "-c",
        "2",
        "-l",
        "WARNING",
        "-n",
        f"{name}@here",
    ]
    with subprocess.Popen([*command, *options], stdout=sys.stderr, start_new_session=True) as process:
        try:
            yield
        finally:
            os.killpg(process.pid, signal.SIGKILL)


def until(condition):
    end = time.monotonic() + TIMEOUT_S
    while not (found := condition()):
        assert time.monotonic() < end, "it does not happen"
        time.sleep(0.05)
    return found


def traces():
    return TRACES.read_text().split() if TRACES.exists() else []


def results():
    with worker("only", *ALONE):
        return {
            "sum": add.delay(2, 3).get(TIMEOUT_S),
            "retries": third_time.delay().get(TIMEOUT_S),
            "group": group(add.s(n, n) for n in range(5))().get(TIMEOUT_S),
        }


def control():
    """Countdowns, inspect, revoke and events."""
    events = set()
    listening = threading.Event()

    def listen():
        with app.connection() as connection:
            receiver = app.events.Receiver(connection, handlers={"*": lambda event: events.add(event["type"])})
            receiver.on_consume_ready = lambda *_, **__: listening.set()
            receiver.capture(limit=None)

    threading.Thread(target=listen, daemon=True).start()
    assert listening.wait(TIMEOUT_S)
    with worker("first"), worker("second"):
        until(lambda: len(app.control.ping(timeout=2, limit=2)) == 2)
        third_time.delay().get(TIMEOUT_S)
        began = time.time()
        waited_s = now.apply_async(countdown=2).get(TIMEOUT_S) - began
        late = add.apply_async((1, 1), countdown=10)
        inspect = app.control.inspect(timeout=5, limit=2)
        until(lambda: late.id in str(inspect.scheduled()))
        late.revoke()
        with suppress(TaskRevokedError):
            late.get(TIMEOUT_S)
        until(lambda: {"task-sent", "task-started", "task-succeeded", "task-retried", "task-revoked"} <= events)
        return {"waited_s": waited_s, "revoked": late.state, "events": sorted(events)}


def chords():
    with worker("only"):
        return chord(add.s(n, n) for n in range(20))(total.s()).get(TIMEOUT_S)


def killed_worker():
    with worker("doomed", "--prefetch-multiplier", "2"):
        called = [stuck_at_first.delay(name) for name in "ab"] + [add.delay(n, 1) for n in range(10)]
        until(lambda: len(traces()) == 2)
    with worker("heir"):
        return [one.get(TIMEOUT_S) for one in called]


def killed_node(kill):
    with worker("only"):
        add.delay(1, 1).get(TIMEOUT_S)
        for number in range(COUNT):
            if number == COUNT // 2:
                subprocess.run(kill, shell=True, check=True)
            note.delay(number)
        until(lambda: len(set(traces())) == COUNT)
    return {"done": len(set(traces())), "twice": len(traces()) - COUNT}


def delay_queues():
    """With quorum queues a countdown goes through 28 queues, which the first worker declares."""
    began = time.time()
    with worker("only", *ALONE):
        until(lambda: app.control.ping(timeout=0.2, limit=1))
        started_s = time.time() - began
        now.delay().get(TIMEOUT_S)
        began = time.time()
        late = now.apply_async(countdown=5)
        held = app.control.inspect(timeout=5, limit=1).scheduled()
        return {"started_s": started_s, "waited_s": late.get(TIMEOUT_S) - began, "held": held["only@here"]}


print(json.dumps(globals()[sys.argv[1]](*sys.argv[2:])), flush=True)
os._exit(0)  # at exit Celery would try to tell a node that is gone
