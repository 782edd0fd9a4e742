"""A form does what the command beside it does, and a page says what it does not show."""

from __future__ import annotations

import base64
import json
import shlex
from datetime import datetime
from typing import Any

import pytest
from playwright.async_api import Page, expect

from raftmq.cli.local_cluster import LocalCluster
from tests.cli.conftest import Command, against, raftmq_command
from tests.protocols.amqp.client import connected
from tests.protocols.sqs.speaker import sqs_json_client
from tests.server.console.api import Api, b64
from tests.server.console.visitor import Visitor

__all__ = ["raftmq_command"]

pytestmark = pytest.mark.integration


@pytest.fixture
def run(cluster: LocalCluster, raftmq_command: Command) -> Command:
    """Run a line that a page shows, which may get its input from printf, and return the output."""

    async def run(line: str, stdin: bytes = b"") -> str:
        words = shlex.split(line)
        if words[0] == "printf":
            stdin = "\t".join(words[2 : words.index("|")]).encode() + b"\n"
        result = await against(cluster.bootstrap, raftmq_command)(*words[words.index("raftmq") + 1 :], stdin=stdin)
        assert result.code == 0, result.err
        return result.out

    return run


async def records(api: Api, topic: str) -> list[dict[str, Any]]:
    """Return the records, oldest first, each with its partition."""
    found = (await api("Monitoring.SearchRecords", topic=topic, oldestFirst=True, limit=1000))["records"]
    return [{"partition": one["partition"], **one["record"]["record"]} for one in found]


async def confirm(page: Page, name: str) -> str:
    """Take an action, and return the command that its preview shows."""
    await page.get_by_role("button", name=f"{name} …", exact=True).click()
    command = await page.get_by_role("group", name=name, exact=True).locator("code").inner_text()
    await Visitor(page).confirm(name)
    return command


async def export(page: Page) -> bytes:
    async with page.expect_download() as saved:
        await page.get_by_role("button", name="Export").click()
    return (await (await saved.value).path()).read_bytes()


async def test_publish_forms_store_the_same_records_as_their_commands(
    cluster: LocalCluster, page: Page, api: Api, run: Command
) -> None:
    user = Visitor(page)
    async with connected(cluster) as amqp:
        await amqp.exchange("shop:events", "topic")
        await amqp.declare("pdf:render")
        await page.goto("/#/exchanges?name=shop_x3a_events")
        await user.fill("Destination", "pdf:render")
        await user.fill("Binding key", "order.*")
        assert "routed to topic pdf:render" in await user.do("Bind")
        await user.fill("Routing key", "order.created")
        await user.fill("Headers for routing", "region=eu")
        await page.get_by_text("Publish a record with this route").click()
        for form in ("exchange", "topic"):
            await user.fill("Key", "it's")
            await user.fill("Value", "a $value")
            await user.fill("Headers", "Content-Type: application/json")
            await page.get_by_role("button", name="Publish …").click()
            await user.reads("is not in the form name=value")
            assert await page.get_by_role("group", name="Publish").count() == 0, form
            await user.fill("Headers", "a b= c=d")
            await run(await confirm(page, "Publish"))
            await page.goto("/#/topics/pdf:render")
            await page.get_by_role("heading", name="pdf:render", level=1).wait_for()
        stored = [(one["key"], one["value"], one["headers"]) for one in await records(api, "pdf_x3a_render")]
        assert (stored[0], stored[2]) == (stored[1], stored[3])
        message = await amqp.get("pdf:render")
        assert (message.method.routing_key, message.properties.headers["region"]) == ("order.created", "eu")
    assert len((await run("raftmq topic search pdf:render value")).splitlines()) == 4


@pytest.mark.parametrize("by_command", [False, True])
async def test_deleted_amqp_and_sqs_queues_are_gone_with_their_messages_and_bindings(
    cluster: LocalCluster, page: Page, api: Api, run: Command, by_command: bool
) -> None:
    async with connected(cluster) as amqp, sqs_json_client(cluster) as sqs:
        await amqp.exchange("jobs", "fanout")
        await amqp.exchange("passing", "fanout", auto_delete=True)
        await amqp.declare("pdf:render")
        for exchange in ("jobs", "passing"):
            await amqp.bind("pdf:render", exchange)
        await amqp.publish("", b"old", exchange="jobs")
        await sqs.send(await sqs.create("parcels"), "old")
        for path, name in (("pdf:render/amqp", "AMQP queue pdf:render"), ("parcels/sqs", "SQS queue parcels")):
            await page.goto(f"/#/queues/{path}/settings")
            await page.get_by_role("button", name="Delete …").click()
            question = page.get_by_role("group", name="Delete")
            await expect(question).to_contain_text(name)
            await expect(question).to_contain_text("1 unprocessed message")
            if by_command:
                await run(f"{await question.locator('code').inner_text()} --yes")
            else:
                await Visitor(page).confirm("Delete")
        assert (await api("Admin.ListTopics"))["topics"] == []
        exchanges = {one["name"]: one["bindings"] for one in (await api("Exchanges.ListExchanges"))["exchanges"]}
        assert (exchanges["jobs"], "passing" in exchanges) == ([], False)
        await amqp.publish("", b"new", exchange="jobs")
        assert (await amqp.declare("pdf:render")).message_count == 0


async def test_edited_record_keeps_its_partition_and_line_ends_and_an_export_loads_again(
    page: Page, api: Api, run: Command
) -> None:
    user = Visitor(page)
    await api.topic("orders", partitions=2)
    await api.topic("copy", partitions=2)
    binary = base64.b64encode(b"\xff\x00").decode()
    headers = [{"name": "text", "value": b64("é")}, {"name": "binary", "value": binary}]
    for partition in (0, 1):  # the key's hash gives only one of them
        record = {"key": b64("k"), "value": b64("a\r\nb"), "headers": headers, "timestampMs": 1_700_000_000_000}
        await api("Broker.Produce", topic="orders", partition=partition, records=[record])
        await page.goto(f"/#/topics/orders/{partition}@0")
        await page.get_by_role("button", name="Edit and republish").click()
        await user.fill("Value", "a\nc")
        await page.keyboard.press("Escape")  # the browser dismisses the question whether to discard the edit
        assert f"partition {partition} of orders" in await user.do("Publish")
        assert {"partition": partition, "value": b64("a\r\nc")}.items() <= (await records(api, "orders"))[-1].items()
    await api("Broker.Produce", topic="orders", partition=1, records=[{"key": binary, "priority": 3}])

    await page.goto("/#/topics/orders")
    await run("raftmq produce copy --format records", await export(page))
    original, copied = [
        sorted(await records(api, name), key=lambda one: one["partition"]) for name in ("orders", "copy")
    ]
    for before, after in zip(original, copied, strict=True):
        assert after == before | ({} if int(before["timestampMs"]) else {"timestampMs": after["timestampMs"]})


async def test_live_tail_shows_a_burst_and_can_load_and_export_what_it_skipped(page: Page, api: Api) -> None:
    await api.topic("orders", "old", partitions=2)
    await page.goto("/#/topics/orders?follow=live")
    rows = page.locator("tr.pick")
    await expect(rows).to_have_count(1)
    await api.produce("orders", *map(str, range(200)))
    await expect(rows).to_have_count(201)
    assert [json.loads(line)["value"] for line in (await export(page)).splitlines()] == list(map(str, range(200)))
    await api.produce("orders", *["burst"] * 600, partition=1)
    await Visitor(page).reads("Not shown: 300 earlier records")
    await page.get_by_role("button", name="Stop following and load them").click()
    await expect(rows).to_have_count(801)
    await expect(page.get_by_text("Not shown")).to_have_count(0)


async def test_search_by_time_includes_its_last_second_as_does_its_command(page: Page, api: Api, run: Command) -> None:
    await api.topic("orders", "wanted")
    [found] = (await api("Monitoring.SearchRecords", topic="orders"))["records"]
    second = datetime.fromtimestamp(int(found["record"]["appendTimeMs"]) // 1000).isoformat()
    for since, until, expected in ((second, second, 1), ("2020-01-01T00:00", "2020-01-02T00:00", 0)):
        await page.goto(f"/#/topics/orders?by=time&since={since}&until={until}")
        await Visitor(page).reads("wanted" if expected else "Nothing found")
        command = await page.get_by_role("button", name="Copy as command").get_attribute("title")
        assert len((await run(command)).splitlines()) == expected
    await Visitor(page).fill("Until", "2019-01-01T00:00")
    await expect(page.locator("input:invalid")).to_have_count(1)


async def test_acls_that_allow_and_deny_are_separate_rows(page: Page, api: Api, run: Command) -> None:
    for line in ("allow bob read", "deny bob write", "allow bobby read"):
        await run(f"raftmq acl {line} --topic orders")
    await run("raftmq user add bob", b"password 123\n")
    user = Visitor(page)
    await page.goto("/#/access")
    await page.get_by_role("row", name="bob").get_by_role("link", name="1").click()
    rows = page.get_by_role("list", name="ACLs").get_by_role("listitem")
    await expect(rows).to_have_count(2)
    await rows.filter(has_text="deny write").get_by_role("button").click()
    command = await rows.locator("code").inner_text()
    await user.confirm("Remove")
    await expect(rows).to_have_text(["boballow read on topic ordersRemove …"])
    left = await api("Access.ListRules")
    await run("raftmq acl deny bob write --topic orders")
    await run(command)
    assert (await api("Access.ListRules"))["rules"] == left["rules"]
    await run("raftmq user delete bob")
    await run("raftmq acl revoke bobby --all")


async def test_pages_tell_what_is_missing_from_what_is_empty(page: Page, api: Api) -> None:
    user = Visitor(page)
    await api.topic("mails", "1", "2", "3")
    await api.park("mails", "mailer", "TEMPLATE", "", 3)
    await api("Queue.DropParked", topic="mails", group="mailer", maxMessages=1)
    await page.goto("/#/queues")
    await expect(page.get_by_role("row", name="mailer")).to_contain_text("dead letters")
    await page.goto("/#/queues/mails/mailer?reason=template")
    await user.reads("Nothing matches the filter")
    await user.reads("0 acknowledged · 1 removed without an acknowledgement")
    await user.follow("Show all dead letters")
    await expect(page.get_by_role("table", name="Messages").locator("tr.pick")).to_have_count(2)

    await api("Exchanges.DeclareExchange", name="events", kind="EXCHANGE_KIND_DIRECT")
    await page.goto("/#/exchanges?name=deleted")
    await user.reads("There is no exchange deleted")
    assert await page.get_by_role("button", name="Delete exchange").count() == 0

    silence = {"connections": [], "total": 0, "silentNodeIds": [3]}
    await page.route("**/api/Connections/ListConnections", lambda route: route.fulfill(json=silence))
    await page.goto("/#/connections?open=3-1-1")
    await expect(page.get_by_role("region", name="Connection 3-1-1")).to_contain_text("No response from node 3")


async def test_console_shows_a_stream_and_its_records(cluster: LocalCluster, page: Page) -> None:
    async with connected(cluster) as amqp:
        await amqp.declare("audit:log", x_queue_type="stream")
        await amqp.publish("audit:log", b"entry")
    await page.goto("/#/queues")
    await page.get_by_role("table", name="Streams").get_by_role("link", name="audit:log").click()
    await Visitor(page).reads("AMQP stream audit:log")
    await expect(page.get_by_role("cell", name="entry")).to_be_visible()


async def test_typed_binding_headers_are_shown_with_their_types(page: Page, cluster: LocalCluster) -> None:
    async with connected(cluster) as amqp:
        await amqp.exchange("by:size", "headers")
        await amqp.declare("large")
        await amqp.bind("large", "by:size", arguments={"size": 3, "tags": ["a", True]})
    await page.goto("/#/exchanges?name=by:size")
    await expect(page.locator(".bindings")).to_contain_text('size=3 (integer) and tags=["a", true] (array)')


async def test_acl_form_takes_a_prefix_as_amqp_clients_write_it(page: Page, api: Api) -> None:
    user = Visitor(page)
    await page.goto("/#/access/acls")
    await user.fill("User", "printer")
    await user.fill("Resource name", "live~pdf:*")
    await user.do("Add ACL")
    (rule,) = (await api("Access.ListRules", user="printer"))["rules"]
    await api("Access.RemoveRules", rules=[rule])
    assert rule["name"] == "live~pdf_x3a_*"
