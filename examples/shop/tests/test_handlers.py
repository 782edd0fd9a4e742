"""Tests single handlers, without a cluster."""

import pytest

import raftmq
from raftmq.blocking import FakeMessage
from shop.database import transaction
from shop.messages import Charge, ChargeResult, Mail, OrderEvent
from shop.workers import charge_card, send_mail, update_status


def rows(table):
    with transaction() as database:
        return database.execute(f"SELECT * FROM {table}").fetchall()


def test_redelivered_charge_is_answered_again_but_made_once():
    for attempt in (1, 2):
        request = FakeMessage(Charge("valid", 100), id="order-1", attempt=attempt)
        charge_card(request)
        assert request.replies == [ChargeResult(is_approved=True)]
    assert rows("bank_charges") == [("order-1", 100)]


def test_declined_card_is_an_answer_and_not_an_error():
    request = FakeMessage(Charge("declined", 100), id="order-1")
    charge_card(request)
    assert request.replies == [ChargeResult(is_approved=False)]
    assert rows("bank_charges") == []


def test_charge_without_an_id_is_refused():
    with pytest.raises(raftmq.DeadLetter, match="needs an id"):
        charge_card(FakeMessage(Charge("valid", 100)))


def test_mail_that_can_never_be_sent_is_not_retried():
    with pytest.raises(raftmq.DeadLetter, match="not an email address"):
        send_mail(FakeMessage(Mail("order-1", "nobody", "Hello")))


def test_replayed_event_changes_nothing():
    for _ in range(2):
        update_status(FakeMessage(OrderEvent("order-1", "paid")).as_record())
    assert rows("order_status") == [("order-1", "paid")]
