"""Checks the archives in ``tests/integration/testdata``, which hold the data of three nodes of each release.

An archive has everything that the one before it has, and what its release added. The module ``since_0_5`` checks what
0.5.0 added. The checks run from the newest to the oldest. Each deletes its topics and exchanges, because ``since_0_1``
compares the complete lists.

The nodes' addresses are part of their data, so the ports are fixed.
"""

from __future__ import annotations

HOST = "127.0.0.1"
_PORTS = {"client": 28400, "peer": 28500, "http": 28600, "kafka": 28700, "amqp": 28800, "sqs": 28900}
NODES = [
    {"id": node, "host": HOST, "data": f"data/n{node}", "rack": rack}
    | {f"{name}_port": base + node for name, base in _PORTS.items()}
    for node, rack in enumerate("abc", 1)
]
NODE = NODES[0]
ADDRESS, HTTP, KAFKA, AMQP, SQS = (
    f"{HOST}:{NODE[f'{name}_port']}" for name in ("client", "http", "kafka", "amqp", "sqs")
)
