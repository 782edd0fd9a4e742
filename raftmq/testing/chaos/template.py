"""Generates a commented experiment file, and the JSON schema with which editors complete and check such files."""

from __future__ import annotations

import json

from raftmq.testing.chaos.experiment import Experiment
from raftmq.testing.history import properties

SCHEMA_FILE = "raftmq-chaos.schema.json"

_HEAD = """\
# yaml-language-server: $schema={schema}
name: '{name}'
shows: {shows}

cluster:
  nodes: 3

duration: 30s  # the load runs this long while faults are injected
settle: 10s    # and then this long without faults
"""
_WORKLOADS = """
# The built-in clients. Each brings the properties that apply to it.
workloads:
  - {workload: produce, producers: 2, rate: 100}
  - {workload: consume}
  - {workload: latest}
  # - {workload: work-queue, workers: 3}
  # - {workload: kafka}
"""
_APPLICATION = """
application:
  # Commands run in the directory of this file, without a shell. They find the cluster in RAFTMQ_BOOTSTRAP,
  # RAFTMQ_KAFKA_BOOTSTRAP, RAFTMQ_AMQP_URLS and RAFTMQ_SQS_ENDPOINTS, and can keep files in RAFTMQ_CHAOS_DIR.
  processes:
    - name: producer
      command: python producer.py
      role: producer  # it is stopped when the load ends
    - name: worker
      command: python worker.py
      instances: 2
  # setup: raftmq topic create orders
  # env: {BROKER_URL: '${RAFTMQ_AMQP_URLS}'}

  # Every message in these queues must be acknowledged or dead-lettered by the end.
  queues:
    - {topic: orders, group: billing}
    # - {amqp: tasks}
    # - {sqs: orders}
  # These consumer groups must have no lag at the end.
  # groups: [analytics]

  # This command runs at the end. A non-zero exit status is a FAIL, and its last lines are the reason.
  # If it prints the id of a wrong message, the report shows the life of that message.
  check: python check.py
"""
_FAULTS = """
# A target is leader, follower, controller, coordinator, random or a node id.
faults:
  - {fault: kill, target: leader, at: 3s, lasts: 12s}
  # - {fault: cut, shape: isolate, target: leader, at: 18s, lasts: 12s}
  # - {fault: pause, target: random, repeat: {begin: 20s, end: 30s, lasts: [1s, 2s], pause: [1s, 3s]}}
"""
_WORKLOAD_END = """
bounds:
  leader_s: 10s  # every partition has a leader this soon after the last fault
  wait_s_max: 10s  # no client waits longer during a fault
"""
_APPLICATION_END = """\

  # These kill the workers again and again, at the moments that reveal bugs. The broker detects these moments.
  # The run goes on until each has been hit `hits` times. On a busy machine, a single kill can come too late.
  - fault: application
    process: worker
    when: acknowledged  # loses a message if a worker acknowledges before its work is durable
    repeat: {begin: 16s, end: 30s, lasts: [0.2s, 0.5s], pause: [1s, 2s], hits: 15}
  - fault: application
    process: worker
    when: acknowledging  # the acknowledgement is lost, so a worker that is not idempotent does its work twice
    repeat: {begin: 17s, end: 30s, lasts: [0.2s, 1s], pause: [3s, 6s], hits: 2}
  - fault: application
    process: worker
    when: received  # interrupts the work
    repeat: {begin: 18s, end: 30s, lasts: [0.2s, 1s], pause: [3s, 6s], hits: 2}
  # This kills one instance, so the other must take over.
  - {fault: application, process: worker, manner: kill, at: 24s, lasts: 2s}

one_at_a_time: true  # each fault waits until the one before it is healed

bounds:
  # The application processes messages again this soon after each fault. The time for which a killed consumer keeps
  # its partitions (its session timeout, 45 s by default with Kafka clients) does not count.
  resume_s: 30s
  # The application never stands still for longer during a fault. At least one fault must last longer than this.
  wait_s_max: 10s
"""


def render(name: str, *, application: bool) -> str:
    """Return an experiment that runs the built-in workloads, or the user's own application."""
    if application:
        shows = "The application loses nothing when a node or a worker is killed."
        body = _APPLICATION + _FAULTS + _APPLICATION_END
    else:
        shows = "No acknowledged record is lost when the leader is killed."
        body = _WORKLOADS + _FAULTS + _WORKLOAD_END
    return _HEAD.format(schema=SCHEMA_FILE, name=name, shows=shows) + body


def json_schema() -> str:
    schema = Experiment.model_json_schema()
    for key in ("checks", "also"):
        schema["properties"][key]["items"] = {"enum": list(properties.NAMES)}
    return json.dumps({"$schema": "https://json-schema.org/draft/2020-12/schema", **schema}, indent=1) + "\n"
