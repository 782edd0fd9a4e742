"""The shop's SQLite database. Its last two tables stand in for the providers, which take idempotency keys."""

import os
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager

TABLES = """
CREATE TABLE IF NOT EXISTS orders (id TEXT PRIMARY KEY, email TEXT, card_token TEXT, cents INTEGER);
CREATE TABLE IF NOT EXISTS outbox (position INTEGER PRIMARY KEY AUTOINCREMENT, id TEXT UNIQUE, key TEXT, value BLOB);
CREATE TABLE IF NOT EXISTS order_status (order_id TEXT PRIMARY KEY, status TEXT);
CREATE TABLE IF NOT EXISTS bank_charges (idempotency_key TEXT PRIMARY KEY, cents INTEGER);
CREATE TABLE IF NOT EXISTS sent_mails (idempotency_key TEXT PRIMARY KEY, recipient TEXT, text TEXT);
"""


@contextmanager
def transaction() -> Iterator[sqlite3.Connection]:
    """Commit the block's statements together, or none if it raises."""
    with closing(sqlite3.connect(os.environ.get("SHOP_DATABASE", "shop.db"), timeout=30)) as database, database:
        yield database


def create_tables() -> None:
    with transaction() as database:
        database.executescript(TABLES)
