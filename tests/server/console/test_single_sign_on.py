"""Logging in to the console of three real nodes, in a real browser, at a real OpenID provider."""

from __future__ import annotations

import asyncio
import re
import shutil
import subprocess
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from playwright.async_api import Page, Route, expect

from raftmq.config.listeners import ListenerEntry
from raftmq.server.console.logins import ATTEMPTS_MAX
from tests.integration.clusters import configuration, free_ports
from tests.server.console.conftest import window
from tests.server.console.visitor import Visitor
from tests.support.integration.logins import Home, running
from tests.support.openid import trusted_certificate

pytestmark = pytest.mark.integration

PROVIDER = Path(__file__).with_name("provider")
SECRET = "needs: +%/ escaping"
SCOPES = ["email", "groups"]
GRANTS = [
    {"members_of": "platform", "role": "administrator"},
    {"members_of": "billing", "role": "consumer", "topics": ["orders"], "groups": ["billing"]},
]


def console(home: Home, node: int) -> str:
    return f"https://127.0.0.1:{home.config.node(node).http_bind.port}/"


@pytest.fixture(scope="module")
def home(chromium: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Home]:
    """A cluster without any user, whose console is registered at the address of node 1."""
    node = shutil.which("node")
    if node is None or not (PROVIDER / "node_modules" / "oidc-provider").is_dir():
        pytest.skip("needs Node.js and oidc-provider: run 'npm ci --prefix tests/server/console/provider'")
    folder = tmp_path_factory.mktemp("single-sign-on")
    config = configuration(folder)
    plain = ListenerEntry(http_port=free_ports(1)[0], tls=False, allow_plain_text_passwords=True)
    nodes = [one.model_copy(update={"listeners": {"proxy": plain}}) if one.id == 3 else one for one in config.nodes]
    config = config.model_copy(update={"nodes": tuple(nodes)})
    (folder / "secret").write_text(f"{SECRET}\r\n", "utf-8-sig")  # as an editor on Windows saves it
    url = f"https://127.0.0.1:{config.nodes[0].http_port}/"
    script = [node, PROVIDER / "provider.js"]
    with (
        trusted_certificate(folder) as pem,
        subprocess.Popen([*script, pem, SECRET, url], stdout=subprocess.PIPE, text=True) as provider,
    ):
        try:
            issuer = provider.stdout.readline().strip()
            down = f"https://127.0.0.1:{free_ports(1)[0]}"
            client = {"client_id": "console", "redirect_urls": [url]}
            tokens = [
                {
                    "issuer": issuer, "audience": "raftmq", "keys": f"{issuer}/jwks", "claim": "email",
                    "prefix": "corp:", "roles": {"grants": GRANTS},
                    "console": client | {"name": "Example", "client_secret_file": "secret", "scopes": SCOPES},
                },
                {
                    "issuer": down, "audience": "raftmq", "keys": f"{down}/jwks", "prefix": "down:",
                    "console": client | {"name": "Down"},
                },
            ]  # fmt: skip
            permissions = {"administrators": ["admin"], "contact": "#help-mq", "tokens": tokens}
            sections = {"tls": {"client_certificates": False}, "permissions": permissions}
            with running(folder, config, yaml.safe_dump(sections)) as started:
                yield started
        finally:
            provider.kill()


@pytest.fixture
async def page(home: Home, chromium: str) -> AsyncIterator[Page]:
    async with window(chromium, console(home, 1)) as opened:
        yield opened


async def log_in(page: Page, account: str) -> None:
    await page.get_by_role("button", name="Log in with Example").click()
    await Visitor(page).fill("Account", account)
    await page.keyboard.press("Enter")


async def call(page: Page, url: str, method: str, cookie: str = "", **fields: Any) -> int:
    """Call the API with the browser's cookies or with the given one, and return the HTTP status."""
    headers = {"Content-Type": "application/json", **({"Cookie": cookie} if cookie else {})}
    return (await page.request.post(f"{url}api/{method}", data=fields or "{}", headers=headers)).status


async def test_sso_session_works_on_all_nodes_with_its_roles_until_logout(home: Home, page: Page) -> None:
    async def to_node_2(route: Route) -> None:
        """Act as a load balancer."""
        headers = await route.request.all_headers() | {"sec-fetch-site": "same-origin"}
        await route.fulfill(response=await route.fetch(url=f"{console(home, 2)}api/openid/finish", headers=headers))

    await page.route("**/api/openid/finish", to_node_2)
    await page.goto("/#/nodes/2")
    await log_in(page, "ada")
    await Visitor(page).reads("corp:ada@example.com on node 1")
    assert page.url == f"{console(home, 1)}#/nodes/2"
    [session] = [cookie for cookie in await page.context.cookies() if "raftmq" in cookie["name"]]
    assert (session["httpOnly"], session["secure"], session["sameSite"]) == (True, True, "Strict")
    for node in (1, 2, 3):  # two of them forward the call
        assert await call(page, console(home, node), "Admin/CreateTopic", name=f"by-{node}") == 200

    await page.get_by_role("button", name="Log out").click()
    await log_in(page, "bob")  # the provider prompts, although it still has a session
    await Visitor(page).reads("corp:bob@example.com on node 1")
    assert await call(page, console(home, 1), "Admin/CreateTopic", name="by-bob") == 403
    assert await call(page, console(home, 1), "Access/WhoAmI", f"{session['name']}={session['value']}") == 401


async def test_cookies_stay_secure_behind_a_tls_terminating_proxy(home: Home, page: Page) -> None:
    plain = f"http://127.0.0.1:{home.config.nodes[2].listeners['proxy'].http_port}/"
    are_secure = []

    async def without_tls(route: Route) -> None:
        headers = await route.request.all_headers() | {"sec-fetch-site": "same-origin"}
        response = await route.fetch(url=route.request.url.replace(console(home, 1), plain), headers=headers)
        are_secure.extend("; Secure" in one["value"] for one in response.headers_array if one["name"] == "Set-Cookie")
        await route.fulfill(response=response)

    await page.route("**/api/**", without_tls)
    await page.goto("/")
    await log_in(page, "ada")
    await Visitor(page).reads("corp:ada@example.com on node 3")
    await page.unroute_all(behavior="ignoreErrors")
    assert are_secure == [True] * 3  # the attempt, the session, and the attempt's deletion


async def test_console_sso_user_with_the_consumer_role_lands_on_topics_and_sees_their_roles(
    home: Home, page: Page
) -> None:
    await asyncio.to_thread(home.done, "acl", "allow", "corp:carol@example.com", "write", "--topic", "receipts")
    refused = []
    page.on("response", lambda response: refused.append(response.url) if response.status == 403 else None)
    await page.goto("/")
    await log_in(page, "carol")
    await Visitor(page).reads("Logged in as corp:carol@example.com. Groups: billing, <b>staff</b>. Roles: consumer.")
    await page.get_by_role("heading", name="Topics", level=1).wait_for()
    await expect(page.get_by_role("link", name="Overview")).to_have_count(0)
    await Visitor(page).follow("corp:carol@example.com")
    await page.reload()
    for text in ("billing, <b>staff</b>", "consumer (topics: orders; groups: billing)", "write on topic receipts"):
        await expect(page.get_by_role("main")).to_contain_text(text)
    assert refused == []
    entry = await home.audited(caller="corp:carol@example.com", method="Access.Login", outcome="OK")
    assert entry["resources"] == [f"issuer {home.config.permissions.tokens[0].issuer}", "group billing"]

    await page.goto("/#/topics?form=open")
    await Visitor(page).fill("Name", "forbidden")
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("alert")).to_contain_text(re.compile("^corp:carol@"), use_inner_text=True)


async def test_console_sso_user_without_roles_sees_the_account_page_with_a_support_contact(page: Page) -> None:
    await page.goto("/#/nodes/2")
    await log_in(page, "bob")
    await page.get_by_role("heading", name="Your account").wait_for()
    await expect(page.get_by_role("main")).to_contain_text("#help-mq")
    await expect(page.get_by_role("definition")).to_have_text(["corp:bob@example.com", "staff", "none", "none"])


async def test_console_sso_logins_in_two_tabs_both_succeed_despite_large_unrelated_cookies(
    home: Home, page: Page
) -> None:
    others = [{"name": f"other-{number}", "value": "x" * 3000, "url": console(home, 1)} for number in range(3)]
    await page.context.add_cookies(others)
    await page.goto("/")
    async with page.expect_popup() as opened:
        await page.evaluate("() => { open('/') }")
    tabs = page, await opened.value
    for tab in tabs:
        await tab.get_by_role("button", name="Log in with Example").click()
        await Visitor(tab).fill("Account", "ada")
    for tab in tabs:
        await tab.get_by_label("Account").press("Enter")
        await Visitor(tab).reads("Logged in as corp:ada@example.com")


async def test_abandoned_logins_do_not_fill_the_browser_with_cookies(home: Home, page: Page) -> None:
    issuer = home.config.permissions.tokens[0].issuer
    for _ in range(ATTEMPTS_MAX + 2):
        assert await call(page, console(home, 1), "openid/start", issuer=issuer, redirectUrl=console(home, 1)) == 200
    assert len(await page.context.cookies()) == ATTEMPTS_MAX


async def test_failed_logins_are_explained_and_give_no_session(home: Home, page: Page) -> None:
    alert = page.get_by_role("alert")
    await page.goto("/")
    await page.get_by_role("button", name="Log in with Down").click()
    await expect(alert).to_contain_text("cannot reach it")
    await log_in(page, "")
    await expect(alert).to_contain_text("access_denied: <b>no</b> name")
    issuer = home.config.permissions.tokens[0].issuer
    assert "access_denied" in (await home.audited(outcome="UNAUTHENTICATED", resources=[f"issuer {issuer}"]))["reason"]
    assert (await home.audited(method="Access.Login", outcome="UNAVAILABLE"))["reason"]
    await log_in(page, "eve")
    await expect(alert).to_contain_text("has not verified the user's email address")
    entry = await home.audited(resources=["user corp:eve@example.com", f"issuer {issuer}"])
    assert "has not verified the user's email address" in entry["reason"]
    await page.goto("/?code=of-another-login&state=of-another-login")
    await expect(alert).to_contain_text("did not begin in this browser")
    assert await call(page, console(home, 1), "Access/WhoAmI") == 401
    assert await call(page, console(home, 1), "openid/start", issuer=issuer, redirectUrl=console(home, 2)) == 400
    assert await call(page, console(home, 1), "openid/start", issuer="other", redirectUrl=console(home, 1)) == 400
    assert await call(page, console(home, 1), "openid/start", issuer=[issuer]) == 400
