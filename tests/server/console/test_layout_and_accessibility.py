"""Every page meets WCAG AA and fits the window: wide and narrow, light and dark, with long and hostile contents."""

from __future__ import annotations

import json

import pytest
from axe_playwright_python.async_playwright import Axe
from playwright.async_api import Page, expect

from tests.server.console.api import Api
from tests.server.console.visitor import HOSTILE

pytestmark = [pytest.mark.integration, pytest.mark.slow]

LONG = "long-" * 40
PAGES = {
    "": "dead letter",
    "topics": LONG,
    f"topics/{LONG}": "order",
    f"topics/{LONG}/0@0": "its replicas",
    f"topics/{LONG}/readers": "Dead letters",
    f"topics/{LONG}/partitions?open=0": "is the leader",
    f"topics/{LONG}/settings": "retention_ms",
    "topics?form=open": "Replication factor",
    "keys?key=k": "Searched the latest",
    "groups": LONG,
    f"groups/{LONG}": "no members",
    "queues": LONG,
    f"queues/{LONG}/{LONG}": "Select",
    f"queues/{LONG}/{LONG}?open=0@0&ask=drop": "permanently",
    f"queues/{LONG}/{LONG}/settings": "lease_ms",
    "exchanges": "Unbind",
    "transactions": "No open transactions",
    "operations": "No operations",
    "nodes/2": "Last hour",
    "connections": "Protocol",
    f"queues/{LONG}/{LONG}/consumers": "Depth",
    "account": "not enforced",
    "access?form=open": "not enforced",
    "access/acls?form=open": "not enforced",
}
"""With a text that is there when the page is."""


async def create_sample_data(api: Api) -> None:
    await api.topic(LONG)
    await api.produce(LONG, json.dumps({"order": HOSTILE, "lines": [1, None, {"a": LONG}]}), HOSTILE, key="k")
    await api.park(LONG, LONG, HOSTILE, HOSTILE * 10)
    await api("Groups.CommitOffsets", group=LONG, offsets=[{"topic": LONG, "offset": 1}])
    await api("Exchanges.DeclareExchange", name=LONG, kind="EXCHANGE_KIND_DIRECT")
    await api("Exchanges.Bind", exchange=LONG, binding={"topic": LONG, "routingKey": HOSTILE})


async def visit(page: Page, path: str) -> None:
    await page.goto(f"/#/{path}")
    await expect(page.get_by_role("main").get_by_text(PAGES[path]).filter(visible=True).first).to_be_visible()


async def test_console_tables_are_not_truncated_at_laptop_widths(page: Page, api: Api) -> None:
    await create_sample_data(api)
    cut = """main => [...main.querySelectorAll("td:not(.mono)")]
        .filter(cell => cell.scrollWidth > cell.clientWidth + 1
            || cell.getBoundingClientRect().right > main.getBoundingClientRect().right)
        .map(cell => cell.innerText.slice(0, 30))"""
    faults = []
    for path in PAGES:
        await visit(page, path)
        for width in (1440, 1366, 1280, 1024):
            await page.set_viewport_size({"width": width, "height": 768})
            faults += [(path[:40], width, text) for text in await page.get_by_role("main").evaluate(cut)]
    assert faults == []


@pytest.mark.parametrize("width,scheme", [(1440, "light"), (390, "dark"), (1440, "dark"), (390, "light")])
async def test_every_console_page_is_accessible_and_fits_the_window(
    page: Page, api: Api, width: int, scheme: str
) -> None:
    await create_sample_data(api)
    await page.set_viewport_size({"width": width, "height": 844})
    await page.emulate_media(color_scheme="dark" if scheme == "dark" else "light")
    faults = []
    for path in PAGES:
        await visit(page, path)
        found = (await Axe().run(page)).response["violations"]
        faults += [f"{path[:40]}: {one['id']}: {one['nodes'][0]['html'][:100]}" for one in found]
        if beyond := await page.locator("html").evaluate("html => html.scrollWidth - html.clientWidth"):
            faults.append(f"{path[:40]}: {beyond} pixels beyond the window")
        assert await page.locator("main img, main script").count() == 0
    assert faults == []
