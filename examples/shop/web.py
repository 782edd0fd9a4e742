"""The shop's HTTP API. It starts and takes orders even while the cluster is down."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import astuple
from datetime import timedelta
from typing import Annotated
from uuid import UUID, uuid4

from fastapi import Body, FastAPI, HTTPException, Request

import raftmq
from raftmq.blocking import BlockingClient, BlockingProducer
from shop import outbox
from shop.database import create_tables, transaction
from shop.messages import Mail, Order


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    create_tables()
    with (
        raftmq.blocking.connect(lazy=True) as app.state.client,
        app.state.client.producer(
            "mails", value=Mail, wait_if_full=False, delivery_timeout_ms=timedelta(seconds=10)
        ) as app.state.mails,
    ):
        yield


app = FastAPI(lifespan=lifespan)


@app.put("/orders/{order_id}", status_code=202)
def place_order(
    order_id: UUID,
    email: Annotated[str, Body(max_length=254)],
    card_token: Annotated[str, Body(max_length=64)],
    cents: Annotated[int, Body(gt=0, lt=100_000_000)],
) -> None:
    """The customer chooses the id, so that a repeated request is the same order."""
    order = Order(str(order_id), email, card_token, cents)
    with transaction() as database:
        if database.execute("INSERT INTO orders VALUES (?, ?, ?, ?) ON CONFLICT DO NOTHING", astuple(order)).rowcount:
            outbox.add(database, order)
        elif database.execute("SELECT * FROM orders WHERE id = ?", (order.id,)).fetchone() != astuple(order):
            raise HTTPException(409, "another order has this id")


@app.get("/orders/{order_id}")
def show_order(order_id: UUID) -> dict[str, str]:
    query = "SELECT email, status FROM orders LEFT JOIN order_status ON order_id = id WHERE id = ?"
    with transaction() as database:
        row = database.execute(query, (str(order_id),)).fetchone()
    if row is None:
        raise HTTPException(404, "there is no such order")
    email, status = row
    return {"email": email, "status": status or "placed"}


@app.post("/orders/{order_id}/mail", status_code=202)
def mail_status_again(order_id: UUID, request: Request) -> None:
    """This changes nothing in the database, so it needs no outbox."""
    order = show_order(order_id)
    mails: BlockingProducer[Mail] = request.app.state.mails
    try:
        mails.send(Mail(str(uuid4()), order["email"], f"Your order {order_id} is {order['status']}."))
    except raftmq.QueueFull:
        raise HTTPException(429, "too many mails are waiting", {"Retry-After": "60"}) from None
    except raftmq.RaftmqError as error:
        raise HTTPException(503, "the mail may not have been accepted") from error


@app.get("/health")
def health(request: Request) -> dict[str, bool]:
    """The status is 200 in any case, because the checkout works without the cluster."""
    client: BlockingClient = request.app.state.client
    return {"cluster_is_ready": client.ping()}
