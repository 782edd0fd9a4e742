"""The pages of connections, of other protocols' queues, and of users and ACLs, in a real browser."""

from __future__ import annotations

import base64

import pytest
from pamqp.commands import Basic
from playwright.async_api import Page, expect

from raftmq.cli.local_cluster import LocalCluster
from raftmq.common.auth import scram
from tests.protocols.amqp.client import connected, dialled, rejection
from tests.protocols.sqs.speaker import sqs_json_client
from tests.server.console.api import Api
from tests.server.console.visitor import HOSTILE, Visitor

pytestmark = pytest.mark.integration


async def test_console_closes_a_hung_consumer_and_moves_dead_letters_back(
    cluster: LocalCluster, page: Page, api: Api
) -> None:
    user = Visitor(page)
    async with connected(cluster) as amqp, sqs_json_client(cluster) as sqs:
        await sqs.create("parcels")
        await amqp.declare("replies", lasts=False, exclusive=True)
        await amqp.declare("pdf:dead")
        await amqp.declare("pdf:render", x_dead_letter_exchange="", x_dead_letter_routing_key="pdf:dead")
        await amqp.publish("pdf:render", b"rejected", b"held", delivery_mode=2, priority=3)
        await amqp.consume("pdf:render", consumer_tag=HOSTILE)
        amqp.send(Basic.Reject((await amqp.delivery()).tag, requeue=False))
        await amqp.delivery()

        await page.goto("/#/queues")
        await expect(page.get_by_role("row", name="parcels SQS")).to_be_visible()
        await expect(page.get_by_role("row", name="replies exclusive")).to_be_visible()
        await user.follow("pdf:render")
        await user.follow("Consumers 1")
        await page.get_by_role("cell", name=HOSTILE).click()
        assert "messages will be requeued" in await user.do("Close connection")
        assert (await rejection(amqp.delivery())).code == 320

    await page.goto("/#/queues")
    await page.get_by_role("link", name="pdf:dead dead-letter queue").click()
    await user.reads("the queue receives the dead letters of pdf:render")
    await expect(page.locator("figcaption").first).to_contain_text("Depth")
    await page.goto("/#/queues/pdf_x3a_dead/amqp?state=ready&open=0@0")
    await expect(page.locator(".facts")).to_contain_text("Delivery modepersistentPriority3")
    assert "Possible destination: pdf:render" in await user.do("Move back")
    await user.reads("Moved 1 message back.")
    async with connected(cluster) as amqp:
        assert (await amqp.drain("pdf:render"), await amqp.drain("pdf:dead")) == ([b"held", b"rejected"], [])

    legacy = b"\x04shop\x01k" + (0x3200).to_bytes(2, "big") + bytes(4) + b"\x01" + b"\x01r"
    headers = [{"name": "amqp", "value": base64.b64encode(value).decode()} for value in (legacy, legacy[:-1])]
    await api("Broker.Produce", topic="parcels", records=[{"headers": headers}])
    await page.goto("/#/topics/parcels/0@0")
    await expect(page.locator(".facts")).to_contain_text("ExchangeshopDelivery modetransientamqp0x 04 73")
    assert await page.locator("main img, main script").count() == 0


async def test_console_shows_a_queues_virtual_host_and_policy(cluster: LocalCluster, page: Page, api: Api) -> None:
    await api("Admin.CreateVirtualHost", name="live")
    policy = {"vhost": "live", "name": "short", "pattern": "^refunds$", "definition": '{"max-length": 5}'}
    await api("Admin.SetPolicy", policy=policy)
    async with dialled(cluster.config.nodes[0].amqp_port) as amqp:
        await amqp.open("guest", "guest", vhost="live")
        await amqp.declare("refunds")
        await amqp.declare("replies", lasts=False, exclusive=True)

        await page.goto("/#/queues")
        await expect(page.get_by_role("row", name="live~replies exclusive")).to_be_visible()
        await Visitor(page).follow("live~refunds")
        await expect(page.get_by_text("policy short")).to_be_visible()


async def test_console_offers_no_publishing_on_a_mirrored_topic(page: Page, api: Api) -> None:
    await api("Admin.CreateTopic", name="ledger", partitions=1, mirrorSource="another cluster")
    await page.goto("/#/topics/ledger")
    await expect(page.get_by_text("No records have been mirrored yet")).to_be_visible()
    await expect(page.get_by_text("Publish a record")).to_have_count(0)
    await Visitor(page).follow("Mirror")
    await expect(page.locator(".facts")).to_contain_text("Sourceanother cluster")
    await expect(page.get_by_role("table", name="Mirrored partitions")).to_contain_text("Never")


async def test_console_creates_and_deletes_users_and_acls(page: Page, api: Api) -> None:
    user = Visitor(page)
    password = "pässword 123"
    await page.goto("/#/access")
    await user.fill("Name", "shipping")
    await user.fill("Password", password)
    async with page.expect_request("**/SetUser") as sent:
        await user.do("Create")
    request = (await sent.value).post_data_json
    assert request is not None
    assert [one["mechanism"] for one in request["verifiers"]] == list(scram.MECHANISMS)
    for one in request["verifiers"]:
        expected = scram.make_verifier(one["mechanism"], password, base64.b64decode(one["salt"]))
        keys = [base64.b64decode(one[name]) for name in ("storedKey", "serverKey")]
        assert keys == [expected.stored_key, expected.server_key]

    await user.follow("ACLs")
    await user.fill("User", "shipping")
    await user.fill("Resource name", "orders.*")
    await page.get_by_label("write").check()
    assert "raftmq acl allow shipping read,write --topic 'orders.*'" in await user.do("Add ACL")
    rule = page.get_by_role("listitem").filter(has_text="allow read, write on topic orders.*")
    await user.do("Remove", rule)
    await user.reads("No ACLs yet")
    await user.follow("Users")
    await user.follow("shipping")
    await user.do("Delete user")
    await user.reads("No users yet")
    assert (await api("Access.ListUsers"))["users"] == []
