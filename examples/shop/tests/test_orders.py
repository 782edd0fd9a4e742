"""Tests the whole shop on a cluster of real nodes."""

from pathlib import Path
from uuid import uuid4

import pytest
from fastapi.testclient import TestClient

import raftmq
from shop import chaos, outbox, web, workers
from shop.database import transaction
from shop.messages import Order

pytestmark = pytest.mark.integration

ORDER = {"email": "a@example.com", "card_token": "valid", "cents": 100}


@pytest.fixture
def client(raftmq_cluster):
    raftmq_cluster.apply(Path(web.__file__).with_name("definitions.yml"))
    with raftmq.blocking.connect() as client:
        yield client


@pytest.fixture
def http(client):
    with TestClient(web.app) as http:
        yield http


def place_order(http, **changes):
    url = f"/orders/{uuid4()}"
    assert http.put(url, json=ORDER | changes).status_code == 202
    return url


def test_orders_are_paid_or_declined(client, http):
    paid, declined = place_order(http), place_order(http, card_token="declined")
    assert http.get(paid).json()["status"] == "placed"
    client.serve(*workers.jobs(client), until="empty")
    assert [http.get(url).json()["status"] for url in (paid, declined)] == ["paid", "declined"]
    assert chaos.find_mistakes() == []


@pytest.mark.parametrize(("error", "status"), [(raftmq.DeadLetter("stolen"), "declined"), (TimeoutError(), "placed")])
def test_failed_charge_declines_the_order_only_if_the_bank_has_refused_it(client, http, monkeypatch, error, status):
    def fail(request):
        if isinstance(error, TimeoutError) and request.attempt > 1:
            raise raftmq.DeadLetter("the first attempt has not answered")
        raise error

    monkeypatch.setattr(workers, "charge_card", fail)
    url = place_order(http)
    client.serve(*workers.jobs(client), until="empty")
    assert http.get(url).json()["status"] == status


def test_repeated_order_and_repeated_outbox_row_count_once(client, http):
    url = place_order(http)
    assert http.put(url, json=ORDER).status_code == 202
    assert http.put(url, json=ORDER | {"cents": 1}).status_code == 409
    outbox.relay(client)
    with transaction() as database:  # as if the relay had crashed before it deleted the row
        outbox.add(database, Order(*database.execute("SELECT * FROM orders").fetchone()))
    assert chaos.find_mistakes() == []


def test_final_check_finds_a_second_event_and_a_missing_charge(client, http):
    order_id = place_order(http).removeprefix("/orders/")
    client.serve(*workers.jobs(client), until="empty")
    client.send_once("order-events", [raftmq.NewRecord(workers.OrderEvent(order_id, "paid"), id="again")])
    with transaction() as database:
        database.execute("DELETE FROM bank_charges")
    [mistake] = chaos.find_mistakes()
    assert "has {'events': 2, 'charge': None," in mistake


def test_full_mail_queue_is_a_429(client, http):
    client.sync.queues.alter_group("mails", "mail", max_depth_records=1)
    url = place_order(http)
    while (response := http.post(f"{url}/mail")).status_code != 429:  # the partition learns of the limit soon
        assert response.status_code in (202, 503)


def test_checkout_works_without_the_cluster(raftmq_cluster):
    for node in raftmq_cluster.nodes:
        raftmq_cluster.kill(node)
    with TestClient(web.app) as http:
        place_order(http)
        assert http.get("/health").json() == {"cluster_is_ready": False}
