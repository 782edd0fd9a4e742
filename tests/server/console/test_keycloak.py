"""The manual's settings for Keycloak, against a real one: a login in a real browser, and a service's token."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import signal
import ssl
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlencode
from urllib.request import urlopen

import pytest
import yaml
from playwright.async_api import expect

import raftmq
from raftmq.errors import PermissionDenied
from tests.integration.clusters import configuration, free_ports
from tests.server.console.conftest import window
from tests.support.integration.logins import PASSWORD, Home, running
from tests.support.openid import trusted_certificate
from tools.manual import ROOT

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(900)]

KEYCLOAK = Path(os.environ.get("KEYCLOAK_HOME") or ROOT / ".tools" / "keycloak")
SECRET = "the secret of both clients"
MANY = [f"team-{number:031}" for number in range(300)]


def realm(console: str) -> dict[str, Any]:
    def mapper(kind: str, settings: dict[str, str]) -> dict[str, Any]:
        config = settings | {"access.token.claim": "true", "id.token.claim": "true"}
        return {"name": kind, "protocol": "openid-connect", "protocolMapper": f"oidc-{kind}-mapper", "config": config}

    def user(name: str, groups: list[str], *, is_verified: bool) -> dict[str, Any]:
        profile = {"username": name, "firstName": name, "lastName": name, "email": f"{name}@example.com"}
        credentials = [{"type": "password", "value": PASSWORD}]
        return profile | {"enabled": True, "emailVerified": is_verified, "groups": groups, "credentials": credentials}

    groups = mapper("group-membership", {"claim.name": "groups", "full.path": "false"})
    audience = mapper("audience", {"included.custom.audience": "raftmq"})
    client = {"secret": SECRET, "directAccessGrantsEnabled": True}
    service = {"serviceAccountsEnabled": True, "defaultClientScopes": ["basic", "email", "service_account"]}
    return {
        "realm": "corp",
        "enabled": True,
        "groups": [{"name": name} for name in ("platform", *MANY)],
        "clients": [
            client | {"clientId": "raftmq-console", "redirectUris": [console], "protocolMappers": [groups]},
            client | service | {"clientId": "shop", "protocolMappers": [groups, audience]},
        ],
        "users": [
            user("ada", ["platform", *MANY], is_verified=True),
            user("eve", ["platform"], is_verified=False),
            {"username": "service-account-shop", "enabled": True, "serviceAccountClientId": "shop", "groups": MANY},
        ],
    }


def access_token(home: Home, client_id: str, **form: str) -> str:
    url = f"{home.config.permissions.tokens[0].issuer}/protocol/openid-connect/token"
    body = urlencode(form | {"client_id": client_id, "client_secret": SECRET}).encode()
    with urlopen(url, body, context=ssl.create_default_context()) as response:
        return json.load(response)["access_token"]


def console(home: Home) -> str:
    return home.config.permissions.tokens[0].console.redirect_urls[0]


@pytest.fixture(scope="module")
def home(chromium: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Home]:
    if not (KEYCLOAK / "bin" / "kc.sh").exists():
        pytest.skip("needs Keycloak: run 'make keycloak', or name its directory in KEYCLOAK_HOME")
    folder = tmp_path_factory.mktemp("keycloak")
    config, [port] = configuration(folder, count=1), free_ports(1)
    url = f"https://127.0.0.1:{config.nodes[0].http_port}/"
    copy = shutil.copytree(KEYCLOAK, folder / "keycloak")  # it writes to its own directory
    (copy / "data" / "import").mkdir(parents=True)
    (copy / "data" / "import" / "corp-realm.json").write_text(json.dumps(realm(url)))
    (folder / "console.secret").write_text(SECRET)
    manual = (ROOT / "docs" / "operate/single-sign-on.md").read_text("utf-8")
    [example] = re.findall(r"```yaml\n(permissions:.*?)```", manual, re.DOTALL)
    example = example.replace("login.example.com", f"localhost:{port}").replace("https://mq.example.com/", url)
    with trusted_certificate(folder) as pem:
        command = [
            copy / "bin" / "kc.sh", "start-dev", "--import-realm", "--db=dev-mem", "--http-host=127.0.0.1",
            "--http-port=0", f"--https-port={port}", f"--https-certificate-file={pem}",
            f"--https-certificate-key-file={pem}",
        ]  # fmt: skip
        env = os.environ | {"JAVA_OPTS_APPEND": "-XX:TieredStopAtLevel=1"}  # it starts faster without optimizing
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=env, start_new_session=True) as keycloak:
            try:
                for line in keycloak.stdout:
                    print(line, end="")
                    if "Listening on" in line:
                        break
                else:
                    pytest.fail("Keycloak has not started")
                with running(folder, config, yaml.safe_dump({"tls": {"client_certificates": False}}) + example) as made:
                    # On a busy machine, Keycloak takes longer for its first token than a node waits.
                    access_token(made, "raftmq-console", grant_type="password", username="ada", password=PASSWORD)
                    yield made
            finally:
                os.killpg(keycloak.pid, signal.SIGKILL)
    shutil.rmtree(copy)


@pytest.mark.parametrize(
    ("user", "outcome"),
    [("ada", "Logged in as corp:ada@example.com"), ("eve", "has not verified the user's email address")],
)
async def test_keycloak_browser_login_requires_a_verified_email(
    home: Home, chromium: str, user: str, outcome: str
) -> None:
    async with window(chromium, console(home)) as page:
        await page.goto("/")
        await page.get_by_role("button", name="Log in with").click()
        await page.locator("#username").fill(user)
        await page.locator("#password").fill(PASSWORD)
        await page.keyboard.press("Enter")
        await page.get_by_text(outcome).wait_for()
        await expect(page.get_by_role("heading", name="Nodes")).to_have_count(1 if user == "ada" else 0)


async def test_large_keycloak_client_credentials_token_authenticates_as_a_user_named_after_its_client_id(
    home: Home,
) -> None:
    token = await asyncio.to_thread(access_token, home, "shop", grant_type="client_credentials")
    assert len(token) > 16_000
    async with raftmq.connect(home.addresses[0], tls=home.folder / "certs" / "ca.pem", token=token) as client:
        with pytest.raises(PermissionDenied, match="corp:service:shop "):
            await client.admin.create_topic("orders")
