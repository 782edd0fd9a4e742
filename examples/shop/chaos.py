"""The customers and the final check of chaos.yml: ``python -m shop.chaos customers`` or ``check``."""

import sys
import time
from collections import Counter
from itertools import cycle
from uuid import uuid4

from fastapi.testclient import TestClient

import raftmq
from shop import web, workers
from shop.database import transaction
from shop.messages import OrderEvent


def place_orders() -> None:
    """Send every order twice, as an impatient customer does."""
    with TestClient(web.app) as http:
        for card_token in cycle(["valid", "valid", "valid", "declined"]):
            url = f"/orders/{uuid4()}"
            for _ in range(2):
                http.put(
                    url, json={"email": "a@example.com", "card_token": card_token, "cents": 100}
                ).raise_for_status()
            time.sleep(0.2)


def find_mistakes() -> list[str]:
    """Finish the orders that are in progress, and return those that do not have exactly the right outcome."""
    with raftmq.blocking.connect() as client:
        client.serve(*workers.jobs(client), until="empty")
        with client.consumer("order-events", value=OrderEvent, start="earliest", until="high_watermark") as consumer:
            events = Counter(record.value for record in consumer)
    with transaction() as database:
        orders = database.execute("SELECT id, card_token, cents FROM orders").fetchall()
        charges = dict(database.execute("SELECT * FROM bank_charges"))
        statuses = dict(database.execute("SELECT * FROM order_status"))
        mails = {key for (key,) in database.execute("SELECT idempotency_key FROM sent_mails")}
    mistakes = []
    for order_id, card_token, cents in orders:
        event = OrderEvent(order_id, "declined" if card_token == "declined" else "paid")
        expected = {
            "events": 1,
            "charge": cents if event.status == "paid" else None,
            "status": event.status,
            "mail": True,
        }
        found = {
            "events": events.pop(event, 0),
            "charge": charges.pop(order_id, None),
            "status": statuses.get(order_id),
            "mail": order_id in mails,
        }
        if found != expected:
            mistakes.append(f"order {order_id} has {found} instead of {expected}")
    return mistakes + [f"no order explains {surplus}" for surplus in [*events, *charges]]


def check() -> None:
    if mistakes := find_mistakes():
        sys.exit("\n".join(mistakes))


if __name__ == "__main__":
    {"customers": place_orders, "check": check}[sys.argv[1]]()
