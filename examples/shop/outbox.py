"""The outbox. An order and its message are saved in one database transaction, so neither exists without the other."""

import sqlite3

import raftmq
from raftmq.blocking import BlockingClient
from shop.database import transaction
from shop.messages import Order


def add(database: sqlite3.Connection, order: Order) -> None:
    row = f"placed {order.id}", order.id, raftmq.encode_value(order)
    database.execute("INSERT INTO outbox (id, key, value) VALUES (?, ?, ?)", row)


def relay(client: BlockingClient) -> None:
    """Send the oldest rows, and then delete them. Their ids make it harmless if a crash or a second relay repeats
    them.
    """
    with transaction() as database:
        rows = database.execute("SELECT id, key, value FROM outbox ORDER BY position LIMIT 1000").fetchall()
    records = [raftmq.NewRecord(value, key, id=record_id) for record_id, key, value in rows]
    client.send_once("orders", records)
    with transaction() as database:
        database.executemany("DELETE FROM outbox WHERE id = ?", [(record.id,) for record in records])
