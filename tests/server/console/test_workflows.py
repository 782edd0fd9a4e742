"""Common console workflows, in a real browser and on three real nodes."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from playwright.async_api import Page, async_playwright, expect

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.common.ids import NodeId
from raftmq.errors import TransactionAborted
from raftmq.testing import cluster_launcher
from tests.integration.clusters import end
from tests.server.console.api import Api
from tests.server.console.conftest import TIMEOUT_MS, window
from tests.server.console.visitor import HOSTILE, Visitor
from tests.support.integration.logins import PASSWORD, Home, home

__all__ = ["home"]

pytestmark = pytest.mark.integration


async def test_chromium_fixture_starts_without_loading_a_default_page(chromium: str) -> None:
    """Every other test would wait for that page to load."""
    async with async_playwright() as playwright:
        browser = await playwright.chromium.connect_over_cdp(chromium, timeout=TIMEOUT_MS)
        assert [page.url for context in browser.contexts for page in context.pages if "127.0.0.1" not in page.url] == []


async def test_console_creates_a_topic_and_publishes_and_finds_records(page: Page) -> None:
    """A record that contains HTML is shown as text, both in the list and in its details."""
    user = Visitor(page)
    async with user.job():
        await user.follow("Topics")
        await user.fill("Name", "orders")
        await user.fill("Partitions", "2")
        assert "raftmq topic create orders --partitions 2" in await user.do("Create")
        await user.reads("No records")
    async with user.job():
        await page.get_by_role("combobox", name="Search").fill("ord")
        await user.click(page.get_by_role("option", name="orders topic"))
        await user.fill("Key", "<b>7</b>")
        await user.fill("Value", HOSTILE)
        await user.fill("Headers", f"<i>={HOSTILE}")
        await user.do("Publish")
        await expect(page.get_by_role("cell", name=HOSTILE)).to_be_visible()
    async with user.job():
        await user.find("<b>7</b>", "Key <b>7</b>")
        await user.follow("orders")
        await expect(page.locator("pre")).to_have_text(HOSTILE)
        await user.reads("committed on a majority of its replicas")
    assert await page.locator("main img, main script, main i").count() == 0
    assert await page.title() == "orders · integration · raftmq"

    await page.get_by_role("button", name="Edit and republish").click()
    await user.fill("Value", '{"total": 12345678901234567890.10}')
    await user.do("Publish")
    await page.get_by_role("cell", name="total").click()
    await expect(page.locator("pre")).to_contain_text("12345678901234567890.10")
    await page.keyboard.press("ArrowDown")
    await expect(page.locator("pre")).to_have_text(HOSTILE)
    await page.keyboard.press("Escape")
    await expect(page.locator("pre")).to_have_count(0)

    await user.follow("Settings")
    await user.fill("retention_ms", "7d")
    assert "Older records will be deleted permanently" in await user.do("Save")
    await user.reads("retention 7 days")
    await user.fill("New replication factor", "1")
    assert "replication_factor=1" in await user.do("Change replication factor")
    await user.reads("Change the replication factor of orders to 1")
    await page.go_back()


async def test_console_edits_drops_redrives_and_exports_dead_letters(page: Page, api: Api) -> None:
    await api.topic("mails", *(f"mail {number}" for number in range(7)))
    await api.park("mails", "mailer", "TEMPLATE", HOSTILE, 3)
    await api.park("mails", "mailer", "ADDRESS", "550", 2)
    await api.park("mails", "mailer", "ADDRESS", "", 2)
    user = Visitor(page)
    alert = page.get_by_role("link", name="dead letters in mailer")
    async with user.job():
        await user.click(alert)
        await user.follow("0@1")
        await expect(page.locator("pre")).to_have_text("mail 1")
        await user.reads("delivered to w-7")
    await page.get_by_role("button", name="Edit", exact=True).click()
    await user.fill("Value", "fixed")
    await user.do("Publish edited message")
    await user.reads("Published as mails/0@7. Dropped 1 dead letter.")
    for position, action in (("0@0", "Drop"), ("0@2", "Redrive")):
        async with user.job():
            await user.click(alert)
            await user.click(page.get_by_role("row", name=position).get_by_role("link", name=f"{action} …"))
            assert (await user.confirm(action)).startswith("1 dead letter will be")
    assert await api.causes("mails", "mailer") == {"ADDRESS: 550": 2, "ADDRESS: ": 2}

    await page.get_by_role("row", name="ADDRESS – 2").get_by_role("button", name="Select").click()
    async with page.expect_download() as saved:
        await page.get_by_role("button", name="Export").click()
    lines = (await (await saved.value).path()).read_text().splitlines()
    assert [json.loads(line)["value"] for line in lines] == ["mail 5", "mail 6"]
    question = page.get_by_role("group", name="Drop")
    await page.get_by_role("button", name="Drop …").click()
    await expect(question).to_contain_text("2 dead letters will be dropped")
    await api("Queue.Redrive", topic="mails", group="mailer", partition=0, filter={"offsets": [5]})
    await question.get_by_role("button", name="Drop", exact=True).click()
    await user.reads("The plan was out of date")
    await expect(question).to_contain_text("1 dead letter will be dropped")
    await user.fill("Last error contains", "550")
    assert await question.count() == 0, "editing a field closes the confirmation"
    assert await api.causes("mails", "mailer") == {"ADDRESS: 550": 2, "ADDRESS: ": 1}

    await user.do("Pause")
    await user.reads("the queue is paused")
    async with user.job():
        await user.do("Resume")
        await expect(page.get_by_role("link", name="is paused")).to_have_count(0)


@pytest.mark.slow
async def test_console_resets_offsets_and_manages_queues_and_exchanges(page: Page, api: Api) -> None:
    await api.topic("jobs", "1", "2", "3")
    name = "billing/é %41 <b>?#"
    await api("Groups.CommitOffsets", group=name, offsets=[{"topic": "jobs", "offset": 2}])
    user = Visitor(page)
    async with user.job():
        await user.follow("Consumer groups")
        await user.follow(name)
        await user.reads("has no members, and records are waiting")
    assert "2 records will be read again" in await user.do("Reset offsets")
    await user.reads("lag 3")
    async with user.job():
        await user.follow("Queues")
        await page.get_by_role("combobox", name="Topic", exact=True).fill("jobs")
        await user.fill("Name", "packing")
        await user.do("Create")
        await expect(page.get_by_role("row", name="0@2")).to_be_visible()
    async with user.job():
        await user.follow("Exchanges")
        await user.fill("Name", "events")
        await user.do("Declare")
    async with user.job():
        await user.follow("Exchanges")
        await user.fill("Destination", "jobs")
        await user.fill("Binding key", "order.*")
        await user.do("Bind")
    await user.fill("Routing key", "order.new")
    await expect(page.locator("svg .topic.hit title")).to_have_text("jobs")
    await page.get_by_text("Publish a record with this route").click()
    await user.do("Publish")
    await user.reads("Published to jobs.")
    await user.do("Unbind")
    await user.reads("No binding matches.")
    await user.do("Delete exchange")
    await user.reads("No exchanges yet")


@pytest.mark.slow
async def test_console_filters_searches_and_downloads_large_records(page: Page, api: Api) -> None:
    document = json.dumps({"lines": [{"n": number} for number in range(40_000)], "total": 424242})
    await api.topic("small")
    await api.topic("large", partitions=24)
    await api.produce("large", *(str(number) for number in range(60)), partition=22)
    await api.produce("large", document, partition=3)
    user = Visitor(page)
    await page.goto("/#/topics")
    await user.fill("Filter", "lar")
    await expect(page.locator("tr.pick")).to_have_count(1)
    await user.follow("large")
    await page.get_by_role("cell", name="lines").click()
    await page.get_by_label("Find in the value").fill("424242")
    await expect(page.locator("pre mark")).to_have_text("424242")
    async with page.expect_download() as saved:
        await page.get_by_role("button", name="Download").click()
    assert (await (await saved.value).path()).read_text() == document
    await page.go_back()
    await page.get_by_role("button", name="Follow live").click()
    await api.produce("large", "just now", partition=7)
    await expect(page.locator("tr.pick").first).to_contain_text("just now")
    await page.get_by_label("Show").select_option("time")
    await user.fill("Appended since", "2020-01-01T00:00")
    await page.get_by_role("button", name="Search", exact=True).click()
    await page.get_by_role("button", name="Load newer").click()
    await expect(page.locator("tr.pick")).to_have_count(62)
    await page.go_back()
    await expect(page.get_by_label("Filter")).to_have_value("lar")

    await page.route("**/api/Broker/ListOffsets", lambda route: route.abort())
    await page.goto("/#/topics/small/partitions")
    await expect(page.locator("tbody td.n")).to_have_text(["?", "?", "?"])


@pytest.mark.slow
async def test_console_aborts_a_hanging_transaction(cluster: LocalCluster, page: Page, api: Api) -> None:
    await api.topic("bills")
    user = Visitor(page)

    async def hang(client: raftmq.Client) -> None:
        async with client.transaction("billing") as transaction, user.job():
            await (await transaction.send("bills", b"a"))
            await user.follow("Transactions")
            await user.reads("bills/0")
            await user.do("Abort")
            await user.reads("No open transactions")

    async with raftmq.connect(cluster.bootstrap) as client:
        with pytest.raises(TransactionAborted):
            await hang(client)


@pytest.mark.slow
async def test_console_reports_failed_nodes_and_offers_another_node(
    cluster: LocalCluster, page: Page, api: Api
) -> None:
    await api.topic("orders", "1")
    user = Visitor(page)
    await page.goto("/#/")
    await user.reads("No alerts")
    await cluster.kill(NodeId(3))
    async with user.job():
        await user.follow("Node 3 down")
        await user.reads("down or unreachable")
    await cluster.start(NodeId(3))
    await user.reads("the node is healthy")
    await user.follow("Topics")
    await user.reads("orders")
    await cluster.kill(NodeId(1))
    await user.reads("Showing data from")
    await expect(page.locator(".old table")).to_be_visible()
    await user.follow("Switch to node 2")
    await page.get_by_role("link", name="orders").wait_for()
    await page.get_by_role("link", name="Overview").click()
    await user.reads("Node 1 down")


@pytest.mark.slow
async def test_console_moves_a_replica_and_refuses_a_node_drain_with_too_few_other_nodes(page: Page, api: Api) -> None:
    created = await api("Admin.CreateTopic", name="moving", partitions=1, replicationFactor=1)
    (holder,) = created["topic"]["partitions"][0]["replicas"]
    user = Visitor(page)
    await page.goto("/#/topics/moving/partitions?open=0")
    assert f"will replace node {holder}" in await user.do("Move replica")
    await page.get_by_role("row", name="moving/0").get_by_text("done").wait_for()
    await page.goto("/#/nodes/2")
    await page.get_by_role("button", name="Drain …").click()
    await page.get_by_role("alert").wait_for()  # three nodes have no room for what a fourth would hold


@pytest.mark.slow
async def test_console_starts_and_cancels_a_node_drain(chromium: str, tmp_path: Path) -> None:
    cluster = LocalCluster(cluster_launcher.configuration("four", tmp_path, 4))
    try:
        await cluster.start_all()
        await cluster.wait_ready()
        api = Api(cluster)
        await api.topic("orders", "1", partitions=24)
        async with window(chromium, api.address) as page:
            user = Visitor(page)
            async with user.job():
                await user.follow("Node 4")
                assert "replicas will be moved: " in await user.do("Drain")
            cluster.pause(NodeId(2))  # replicas that are to go there keep the drain from ending
            async with user.job():
                await user.follow("Operations")
                await user.reads("replicas moved in")
                await user.do("Cancel operation")
                await user.reads("cancelling")
            cluster.resume(NodeId(2))
            await page.get_by_role("row", name="Drain node 4").get_by_text("cancelled").wait_for()
    finally:
        await end(cluster)


@pytest.mark.slow
async def test_console_accepts_only_the_right_password_and_logout_shows_the_login_form(
    home: Home, chromium: str
) -> None:
    async with window(chromium, f"https://127.0.0.1:{home.config.node(1).http_bind.port}") as page:
        user = Visitor(page)
        await page.goto("/#/nodes/2")
        await user.fill("User", "billing")
        await user.fill("Password", "wrong")
        await page.keyboard.press("Enter")
        await page.get_by_role("alert").wait_for()
        await user.fill("Password", PASSWORD)
        await page.keyboard.press("Enter")
        await expect(page.get_by_role("button", name="Drain …")).to_be_disabled()
        await page.get_by_role("button", name="Log out").click()
        await page.get_by_label("Password").wait_for()
