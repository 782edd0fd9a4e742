"""The shop's background service. Run as many copies as you like: ``python -m shop.workers``."""

import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import astuple
from datetime import timedelta
from functools import partial
from typing import Any

import raftmq
from raftmq.blocking import BlockingClient, BlockingMessage
from shop import outbox
from shop.database import create_tables, transaction
from shop.messages import Charge, ChargeResult, Mail, Order, OrderEvent

log = logging.getLogger("shop")

TIMEOUT = timedelta(seconds=10)


def settle_order(client: BlockingClient, message: BlockingMessage[Order]) -> None:
    """The saga. After a timeout the card may have been charged, so the order is retried, and asks with the same id."""
    order = message.value
    charge = Charge(order.card_token, order.cents)
    try:
        reply = client.request(charge, topic="charges", id=order.id, reply=ChargeResult, timeout_ms=TIMEOUT)
        is_paid = reply.value.is_approved
    except raftmq.RequestFailed as failure:
        if failure.outcome is not raftmq.Outcome.NOT_APPLIED:
            raise raftmq.DeadLetter("the card may have been charged") from failure
        is_paid = False
    event = OrderEvent(order.id, "paid" if is_paid else "declined")
    with client.transaction(timeout_ms=TIMEOUT) as together:
        together.send("order-events", event, key=order.id)
        together.send("mails", Mail(order.id, order.email, f"Your order {order.id} is {event.status}."))
        together.ack(message)


def charge_card(request: BlockingMessage[Charge]) -> None:
    """A crash before the acknowledgement repeats this, so the request's id is the bank's idempotency key."""
    if request.id is None:
        raise raftmq.DeadLetter("a charge needs an id")
    is_approved = request.value.card_token != "declined"
    if is_approved:
        with transaction() as bank:
            row = request.id, request.value.cents
            bank.execute("INSERT INTO bank_charges VALUES (?, ?) ON CONFLICT DO NOTHING", row)
    request.reply(ChargeResult(is_approved))


def send_mail(message: BlockingMessage[Mail]) -> None:
    if "@" not in message.value.to:
        raise raftmq.DeadLetter("not an email address")
    with transaction() as provider:
        provider.execute("INSERT INTO sent_mails VALUES (?, ?, ?) ON CONFLICT DO NOTHING", astuple(message.value))


def update_status(record: raftmq.ConsumedRecord[OrderEvent]) -> None:
    """Repeating an event changes nothing, so resetting the group "view" rebuilds this table."""
    with transaction() as database:
        database.execute("REPLACE INTO order_status VALUES (?, ?)", astuple(record.value))


@contextmanager
def log_duration(message: raftmq.QueueMessage[Any] | raftmq.ConsumedRecord[Any], group: str) -> Iterator[None]:
    """The client itself logs the handlers that fail."""
    began = time.monotonic()
    yield
    seconds = time.monotonic() - began
    log.info("%s handled %s/%d@%d in %.3f s", group, message.topic, message.partition, message.offset, seconds)


def jobs(client: BlockingClient) -> list[raftmq.Job]:
    orders = client.queue("orders", "saga", value=Order)
    charges = client.queue("charges", "bank", value=Charge)
    mails = client.queue("mails", "mail", value=Mail)
    events = client.consumer("order-events", group="view", value=OrderEvent, session_timeout_ms=TIMEOUT)
    return [
        raftmq.every(timedelta(milliseconds=100), partial(outbox.relay, client)),
        orders.handled_by(partial(settle_order, client), concurrency=8),
        charges.handled_by(charge_card, concurrency=8),
        mails.handled_by(send_mail, concurrency=4),
        events.handled_by(update_status),
    ]


def main() -> None:
    logging.basicConfig(level=logging.INFO, format="%(levelname)s %(message)s")
    create_tables()
    with raftmq.blocking.connect(lazy=True) as client:
        client.serve(*jobs(client), around=log_duration)


if __name__ == "__main__":
    main()
