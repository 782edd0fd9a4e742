"""A small order-processing application for chaos experiments. Its billing worker comes in two versions.

    shop ──> "orders" ──> queue group "billing" ──> worker: charge the card, send a receipt, acknowledge

A worker that dies between the charge and the acknowledgement gets the order again. Only the idempotent version notices
that the order is already charged. A SQLite file stands in for the shop's database and the payment provider.

    raftmq chaos run examples/chaos/orders-naive.yml         # FAIL: an order is billed twice
    raftmq chaos run examples/chaos/orders-idempotent.yml    # PASS
    raftmq chaos run examples/chaos/orders-partition.yml     # PASS
"""

from __future__ import annotations

import itertools
import os
import sqlite3
import sys
import time
from pathlib import Path

import raftmq

RECEIPT_SECONDS = 0.4


def shop(database: sqlite3.Connection) -> None:
    """Place orders until stopped."""
    with raftmq.blocking.connect(os.environ["RAFTMQ_BOOTSTRAP"]) as client:
        billing = raftmq.QueueSettings(lease_ms=2_000, attempts_max=0)
        client.sync.admin.create_topic("orders", partitions=1, queue_groups={"billing": billing}, exist_ok=True)
        with client.producer("orders") as producer:
            for number in itertools.count(1):
                producer.send(b"%d" % number)
                database.execute("INSERT INTO orders VALUES (?)", (number,))
                print(f"placed order {number}")
                time.sleep(0.5)


def worker(database: sqlite3.Connection, *, idempotent: bool) -> None:
    """Bill orders until stopped."""
    while not database.execute("SELECT 1 FROM orders").fetchone():  # the shop creates the queue
        time.sleep(0.1)
    with (
        raftmq.blocking.connect(os.environ["RAFTMQ_BOOTSTRAP"]) as client,
        client.queue("orders", "billing", prefetch=1) as queue,
    ):

        def bill(message: raftmq.blocking.BlockingMessage) -> None:
            number = int(message.value or b"")
            # The idempotent version tests for an earlier charge in the same statement that records the new one.
            unless_charged = " WHERE NOT EXISTS (SELECT 1 FROM charges WHERE number = :number)" if idempotent else ""
            charged = database.execute("INSERT INTO charges SELECT :number" + unless_charged, {"number": number})
            print(f"billed order {number}" if charged.rowcount else f"skipped order {number}, which is already paid")
            time.sleep(RECEIPT_SECONDS)

        queue.run(bill)  # acknowledges each message when `bill` returns


def check(database: sqlite3.Connection) -> int:
    """Return 0 if every order was billed exactly once."""
    charges = dict(database.execute("SELECT number, count(*) FROM charges GROUP BY number").fetchall())
    orders = {number for (number,) in database.execute("SELECT number FROM orders")} | set(charges)
    wrong = [number for number in sorted(orders) if charges.get(number, 0) != 1]
    for number in wrong:
        print(f"order {number} was billed {charges.get(number, 0)} times")
    if not wrong:
        print(f"each of the {len(orders)} orders was billed once")
    return 1 if wrong else 0


def main(command: str) -> int:
    path = Path(os.environ["RAFTMQ_CHAOS_DIR"]) / "shop.db"
    database = sqlite3.connect(path, timeout=30, isolation_level=None, check_same_thread=False)
    database.executescript("CREATE TABLE IF NOT EXISTS orders (number); CREATE TABLE IF NOT EXISTS charges (number)")
    if command == "check":
        return check(database)
    if command == "shop":
        shop(database)
    else:
        worker(database, idempotent={"naive-worker": False, "idempotent-worker": True}[command])
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
