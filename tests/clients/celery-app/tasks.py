"""A Celery application. BROKER names the nodes; SETTINGS, as JSON, what differs from the settings below."""

import json
import os
import time
from pathlib import Path

from celery import Celery

app = Celery("tasks", broker=os.environ["BROKER"])
app.conf.update(
    result_backend="rpc://", task_acks_late=True, worker_send_task_events=True, task_send_sent_event=True,
    broker_transport_options={"confirm_publish": True},
    task_publish_retry_policy={"max_retries": 120, "interval_max": 0.5},
)  # fmt: skip
app.conf.update(json.loads(os.environ.get("SETTINGS", "{}")))
TRACES = Path("traces")


@app.task
def add(x, y):
    return x + y


@app.task
def total(numbers):
    return sum(numbers)


@app.task
def now():
    return time.time()


@app.task(bind=True, max_retries=5)
def third_time(self):
    if self.request.retries < 2:
        raise self.retry(countdown=0.1)
    return self.request.retries


@app.task(ignore_result=True)
def note(text):
    """Leaves a trace that needs no result."""
    with TRACES.open("a") as file:
        file.write(f"{text}\n")


@app.task(bind=True)
def stuck_at_first(self, name):
    """Ends only where it has been given to a worker before."""
    if not self.request.delivery_info["redelivered"]:
        note(name)
        time.sleep(3_600)
    return name
