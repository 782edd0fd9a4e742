"""What the console tells users about their role and their session, in a cluster that enforces ACLs."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator

import pytest
from playwright.async_api import Page, Route, expect

from tests.server.console.conftest import window
from tests.server.console.visitor import Visitor
from tests.support.integration.logins import PASSWORD, Home, home

__all__ = ["home"]

pytestmark = pytest.mark.integration


@pytest.fixture
async def page(home: Home, chromium: str) -> AsyncIterator[Page]:
    async with window(chromium, f"https://127.0.0.1:{home.config.node(1).http_bind.port}") as page:
        yield page


async def log_in(page: Page, name: str, path: str) -> Visitor:
    user = Visitor(page)
    await page.goto(f"/#/{path}")
    await user.fill("User", name)
    await user.fill("Password", PASSWORD)
    await page.keyboard.press("Enter")
    await page.get_by_role("button", name="Log out").wait_for()
    return user


async def delay_end_of_session(page: Page) -> None:
    """Hold back the response that says why the session has ended until the page asks again."""
    asked_again = asyncio.Event()

    async def forward(route: Route) -> None:
        asked_again.set()
        asked_again.clear()
        response = await route.fetch()
        if "endReason" in await response.json():
            await asked_again.wait()
        await route.fulfill(response=response)

    await page.route("**/api/session", forward)


async def test_administrator_by_acl_is_shown_as_one_and_warned_before_deleting_themselves(
    home: Home, page: Page
) -> None:
    home.done("user", "add", "ada", text=f"{PASSWORD}\n")
    home.done("acl", "grant", "ada", "administrator")
    assert {"user": "ada", "role": "administrator"} in json.loads(home.done("user", "list", "--json"))
    user = await log_in(page, "ada", "account")
    await expect(page.locator(".facts")).to_contain_text("Rolesadministrator")
    await page.goto("/#/access?open=ada")
    await expect(page.get_by_role("row", name="ada administrator")).to_be_visible()
    await expect(page.get_by_role("row", name="billing user")).to_be_visible()
    await delay_end_of_session(page)
    question = await user.do("Delete user")
    assert "your own account" in question
    assert "is an administrator" in question
    await user.reads("was deleted or changed their password")
    await page.unroute_all(behavior="ignoreErrors")


async def test_user_with_only_an_access_key_can_be_given_a_password(home: Home, page: Page) -> None:
    home.done("user", "add", "admin", text=f"{PASSWORD}\n")
    home.done("user", "add-key", "parcels")
    user = await log_in(page, "admin", "access?open=parcels")
    await user.fill("New password", PASSWORD)
    assert "raftmq user add parcels" in await user.do("Set password")
    await page.get_by_role("button", name="Change password …").wait_for()


async def test_pages_follow_a_change_of_the_users_acls(home: Home, page: Page) -> None:
    home.done("user", "add", "viewer", text=f"{PASSWORD}\n")
    home.done("acl", "grant", "viewer", "monitoring")
    home.done("topic", "create", "orders")
    user = await log_in(page, "viewer", "topics/orders")
    await user.reads("viewer may not read")
    await user.reads("Read-only access")
    assert await page.get_by_text("Publish a record").count() == 0
    home.done("acl", "allow", "viewer", "read,write", "--topic", "orders")
    await user.reads("No records")
    await expect(page.get_by_role("button", name="Publish …")).to_be_enabled()


async def test_failed_logout_says_that_the_user_is_still_logged_in(page: Page) -> None:
    user = await log_in(page, "billing", "")
    await page.route("**/api/**", lambda route: route.abort())
    await page.get_by_role("button", name="Log out").click()
    await user.reads("You are still logged in")
    await user.reads("Node 1, which serves this page, is not responding")
    await page.unroute("**/api/**")
    await expect(page.locator(".node-down")).to_have_count(0)
    await user.reads("You are still logged in")
    await page.get_by_role("button", name="Log out").click()
    await page.get_by_label("Password").wait_for()
    assert await page.get_by_text("session has ended").count() == 0
